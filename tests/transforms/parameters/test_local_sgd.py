"""Test local SGD and DiLoCo against float64 reference loops, and check at which steps they communicate."""

from __future__ import annotations

import dataclasses
import io
import re
from collections.abc import Callable
from typing import Any

import diloco_digits
import pytest
import torch
import torchopt
from torch import Tensor

import ptcollect as pc
from ptcollect.transforms.parameters.buffers import with_buffers
from tests.support.scripts import example

RANKS, LR = 4, 0.1
Trees = list[dict[str, Tensor]]


def start(rank: int = 0) -> dict[str, Tensor]:
    new = torch.Generator().manual_seed(7)
    return {name: torch.randn(shape, generator=new) for name, shape in (("b", (3,)), ("a.w", (2, 3)), ("c", ()))}


def gradient(params: dict[str, Tensor], rank: int, step: int) -> dict[str, Tensor]:
    """Return the gradient of a quadratic loss that differs by rank and step."""
    new = torch.Generator().manual_seed(100 * step + rank)
    return {name: (p - torch.randn(p.shape, generator=new)) * (1 + rank) for name, p in params.items()}


def take_sgd_step(params: dict[str, Tensor], rank: int, step: int) -> dict[str, Tensor]:
    return {
        name: p - LR * g for (name, p), g in zip(params.items(), gradient(params, rank, step).values(), strict=True)
    }


def train(pipeline: pc.Pipeline, steps: int, ranks: int = RANKS, began: Any = None) -> tuple[Trees, Any, list[int]]:
    """Simulate training with SGD, and return all ranks' parameters and states, and rank 0's bytes sent per step."""
    trees, states, first = began or ([start() for _ in range(ranks)], [pipeline.init(start())] * ranks, 0)
    sent = []
    for step in range(first, first + steps):
        run = pc.simulate(pipeline, [take_sgd_step(tree, r, step) for r, tree in enumerate(trees)], states)
        trees, states = run.trees, run.states
        sent.append(run.bytes[0])
    return trees, states, sent


def loop(steps: int, at: Callable[[int], bool], outer: Callable[[Any, Any], Any], ranks: int = RANKS) -> Trees:
    """Run the float64 reference of local SGD, and return each rank's parameters.

    At steps where `at` is true, `outer` computes the new global parameters from the old ones and the ranks' mean.
    """
    anchor = {name: p.double() for name, p in start().items()}
    trees = [dict(anchor) for _ in range(ranks)]
    for step in range(steps):
        trees = [
            {name: p - LR * g.double() for (name, p), g in zip(t.items(), oracle_gradient(t, r, step), strict=True)}
            for r, t in enumerate(trees)
        ]
        if at(step):
            mean = {name: sum(t[name] for t in trees) / ranks for name in anchor}
            anchor = outer(anchor, mean)
            trees = [dict(anchor) for _ in range(ranks)]
    return trees


def oracle_gradient(params: dict[str, Tensor], rank: int, step: int) -> list[Tensor]:
    new = torch.Generator().manual_seed(100 * step + rank)
    return [(p - torch.randn(p.shape, generator=new).double()) * (1 + rank) for p in params.values()]


def assert_trees_close(found: Trees, expected: Trees) -> None:
    for actual, other in zip(found, expected, strict=True):
        for name in other:
            torch.testing.assert_close(actual[name].double(), other[name].double(), rtol=0, atol=2e-5)


def take_mean(_: Any, mean: Any) -> Any:
    return mean


def every(h: int) -> Callable[[int], bool]:
    return lambda step: (step + 1) % h == 0


# Results ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pipeline", [pc.local_sgd(1), pc.diloco(1, outer=pc.sgd(1.0))], ids=repr)
def test_syncing_every_step_equals_gradient_averaging(pipeline):
    trees, _, _ = train(pc.chain(pipeline, pc.bucketize(), pc.ring_reduce()), 6)
    expected = {name: p.double() for name, p in start().items()}
    for step in range(6):  # DDP: one set of parameters, the mean of all gradients
        means = [sum(g) / RANKS for g in zip(*(oracle_gradient(expected, r, step) for r in range(RANKS)), strict=True)]
        expected = {name: p - LR * g for (name, p), g in zip(expected.items(), means, strict=True)}
    assert_trees_close(trees, [expected] * RANKS)


@pytest.mark.parametrize("transform", [pc.local_sgd(3), pc.diloco(3, outer=pc.sgd(1.0))], ids=repr)
@pytest.mark.parametrize("reducer", [pc.ring_reduce(), pc.all_to_all_avg(), pc.auto_reduce()], ids=repr)
def test_outer_learning_rate_one_equals_parameter_averaging(transform, reducer):
    trees, states, sent = train(pc.chain(transform, reducer), 7)
    assert_trees_close(trees, loop(7, every(3), take_mean))
    assert [bool(each) for each in sent] == [False, False, True, False, False, True, False]
    assert states[0]["step"] == 7


def test_diloco_with_gossip_matches_noloco():
    """Check that DiLoCo with random pairwise gossip matches a float64 implementation of the NoLoCo algorithm.

    NoLoCo exchanges both outer weights and pseudo-gradients. The pipeline gets the same result by sending only the
    parameters.
    """
    outer = pc.sgd(0.7, momentum=0.5)
    trees, _, sent = train(pc.chain(pc.diloco(3, outer=outer), pc.gossip_avg("random_matching")), 18)
    anchors = [{name: p.double() for name, p in start().items()} for _ in range(RANKS)]
    local = [dict(anchor) for anchor in anchors]
    momenta = [{name: torch.zeros_like(p) for name, p in anchor.items()} for anchor in anchors]
    for step in range(18):
        for r, tree in enumerate(local):
            for name, g in zip(tree, oracle_gradient(tree, r, step), strict=True):
                tree[name] = tree[name] - LR * g
        if step % 3 < 2:
            continue
        pairs = pc.mixing_matrix("random_matching", RANKS, step=step // 3).double()
        moved = [
            {name: tree[name] - a for name, a in anchor.items()} for tree, anchor in zip(local, anchors, strict=True)
        ]
        for r, m in enumerate(momenta):
            for name in m:
                mean_move = sum(w * move[name] for w, move in zip(pairs[r], moved, strict=True))
                mean_anchor = sum(w * anchor[name] for w, anchor in zip(pairs[r], anchors, strict=True))
                m[name] = 0.5 * m[name] + 0.7 * mean_move - 0.7 * (anchors[r][name] - mean_anchor)
        anchors = [
            {name: a + m[name] for name, a in anchor.items()} for anchor, m in zip(anchors, momenta, strict=True)
        ]
        local = [dict(anchor) for anchor in anchors]
    for actual, other in zip(trees, local, strict=True):
        for name, p in other.items():
            torch.testing.assert_close(actual[name].double(), p, rtol=5e-7, atol=5e-7)
    numbers = sum(p.numel() for p in start().values())
    assert sent == [0, 0, 4 * numbers] * 6, "one tensor to one rank"


def test_nesterov_on_a_constant_pseudo_gradient_matches_known_values():
    pipeline = pc.chain(pc.diloco(1, outer=pc.nesterov(lr=0.7, momentum=0.9)), pc.ring_reduce())
    trees, states, found = [torch.zeros(1)] * 2, [pipeline.init(torch.zeros(1))] * 2, []
    for _ in range(4):
        run = pc.simulate(pipeline, [tree - 1 for tree in trees], states)
        trees, states = run.trees, run.states
        found.append(trees[0].item())
    assert found == pytest.approx([-1.33, -3.227, -5.6343, -8.50087], abs=1e-5)


@pytest.mark.parametrize("outer", [pc.nesterov(0.7), torchopt.sgd(lr=0.7, momentum=0.9, nesterov=True)], ids=type)
def test_diloco_applies_nesterov_to_the_mean_pseudo_gradient(outer):
    trees, states, _ = train(pc.chain(pc.diloco(2, outer=outer), pc.bucketize(), pc.ring_reduce()), 8)
    momentum = {name: torch.zeros(p.shape, dtype=torch.float64) for name, p in start().items()}

    def step(anchor: Any, mean: Any) -> Any:
        new = {}
        for name, p in anchor.items():
            delta = p - mean[name]
            momentum[name] = 0.9 * momentum[name] + delta
            new[name] = p - 0.7 * (delta + 0.9 * momentum[name])
        return new

    assert_trees_close(trees, loop(8, every(2), step))
    assert_trees_close([states[0]["diloco"]["anchor"]], trees[:1])


@pytest.mark.parametrize(
    "outer", [torchopt.adam(lr=0.1), (lambda p: {}, lambda g, s, params: (g, s))], ids=["adam", "pair"]
)
def test_any_init_and_update_pair_works_as_outer_optimizer(outer):
    pipeline = pc.chain(pc.diloco(2, outer=outer), pc.ring_reduce())
    trees, states, _ = train(pipeline, 4)
    assert all(torch.equal(trees[0][name], tree[name]) for tree in trees for name in tree)
    saved = io.BytesIO()
    torch.save(states[0], saved)
    saved.seek(0)
    again = torch.load(saved, weights_only=True)
    assert_trees_close(train(pipeline, 2, began=(trees, [again] * RANKS, 4))[0], train(pipeline, 6)[0])


@pytest.mark.parametrize(
    "outer", [3, object(), (1, 2), torchopt.sgd], ids=["a number", "an object", "a tuple", "a function"]
)
def test_invalid_outer_optimizer_raises(outer):
    with pytest.raises(pc.PipelineError, match="outer: expected an optimizer with init"):
        pc.diloco(2, outer=outer)


def test_post_local_sgd_syncs_every_step_during_warm_up():
    trees, _, sent = train(pc.chain(pc.post_local_sgd(3, every=2), pc.ring_reduce()), 8)
    assert_trees_close(trees, loop(8, lambda step: step < 3 or (step - 2) % 2 == 0, take_mean))
    assert [bool(each) for each in sent] == [True, True, True, False, True, False, True, False]


def test_streaming_diloco_syncs_one_fragment_at_a_time_and_applies_it_after_the_delay():
    h, parts, delay, alpha = 4, 2, 1, 0.25
    transform = pc.streaming_diloco(h, fragments=parts, delay=delay, alpha=alpha, outer=pc.nesterov(0.7))
    trees, _, sent = train(pc.chain(transform, pc.ring_reduce()), 10)
    fragments = [["a.w"], ["b", "c"]]

    anchor = {name: p.double() for name, p in start().items()}
    momentum = {name: torch.zeros_like(p) for name, p in anchor.items()}
    local, waiting, expected_sends = [dict(anchor) for _ in range(RANKS)], {}, []
    for step in range(10):
        local = [
            {name: p - LR * g for (name, p), g in zip(t.items(), oracle_gradient(t, r, step), strict=True)}
            for r, t in enumerate(local)
        ]
        now = [f for f in range(parts) if (step + 1 + f * h // parts) % h == 0]
        for fragment in now:
            for name in fragments[fragment]:
                delta = anchor[name] - sum(t[name] for t in local) / RANKS
                momentum[name] = 0.9 * momentum[name] + delta
                anchor[name] = anchor[name] - 0.7 * (delta + 0.9 * momentum[name])
            waiting[step + delay] = fragments[fragment], dict(anchor)
        expected_sends.append(step in waiting)  # the simulator sends when a mean is needed
        for name in waiting.get(step, ([], {}))[0]:
            for tree in local:
                tree[name] = alpha * tree[name] + (1 - alpha) * waiting[step][1][name]
    assert_trees_close(trees, local)
    assert [bool(each) for each in sent] == expected_sends


def test_streaming_fragments_are_balanced_when_weights_and_biases_alternate():
    model = torch.nn.Sequential(*[torch.nn.Linear(16, 16) for _ in range(4)])
    sync = pc.chain(pc.streaming_diloco(2, fragments=2), pc.all_gather_avg())
    states, trees = [sync.init(model)] * 2, [{name: p.detach() for name, p in model.named_parameters()}] * 2
    sent = []
    for _ in range(2):
        run = pc.simulate(sync, trees, states)
        states = run.states
        sent.append(run.bytes[0])
    assert sent == [4 * 2 * (16 * 16 + 16)] * 2


# State, traffic and errors ------------------------------------------------------------------------------------------


STACKS = [
    pc.chain(pc.diloco(3), pc.error_feedback(), pc.bucketize(), pc.compress("int8"), pc.ring_reduce()),
    pc.chain(pc.diloco(3), pc.error_feedback(), pc.low_rank(1), pc.all_to_all_avg()),
    pc.chain(pc.streaming_diloco(4, fragments=2, delay=1), pc.error_feedback(), pc.compress("sign"), pc.ring_reduce()),
    pc.chain(pc.diloco(2), pc.bucketize(), pc.gossip_avg("one_peer_exponential")),
    pc.chain(pc.local_sgd(2), pc.gossip_avg("ring")),
]


@pytest.mark.parametrize("pipeline", STACKS, ids=repr)
def test_resuming_between_outer_steps_is_bitwise_exact(pipeline):
    whole, states, _ = train(pipeline, 9)
    trees, halfway, _ = train(pipeline, 5)
    saved = io.BytesIO()
    torch.save((trees, halfway), saved)
    saved.seek(0)
    trees, halfway = torch.load(saved, weights_only=True)
    again, after, _ = train(pipeline, 4, began=(trees, halfway, 5))
    assert all(torch.equal(a[name], b[name]) for a, b in zip(whole, again, strict=True) for name in a)
    assert repr(after) == repr(states)


@pytest.mark.parametrize("codec", ["int8", "sign", pc.codecs.topk(0.3)], ids=repr)
def test_error_feedback_conserves_compressed_pseudo_gradients(codec):
    """Check that DiLoCo with error feedback loses no part of the pseudo-gradients (law 6 in docs/design.md).

    With an outer learning rate of 1, the sum of all pseudo-gradients must equal ``world size * (initial - final global
    weights) + sum of residuals``.
    """
    pipeline = pc.chain(pc.diloco(2, outer=pc.sgd(1.0)), pc.error_feedback(), pc.compress(codec), pc.all_to_all_avg())
    total = {name: torch.zeros(p.shape, dtype=torch.float64) for name, p in start().items()}
    trees, states = [start() for _ in range(RANKS)], [pipeline.init(start())] * RANKS
    for step in range(8):
        moved = [take_sgd_step(tree, r, step) for r, tree in enumerate(trees)]
        if step % 2:
            for tree in moved:
                for name, anchor in states[0]["diloco"]["anchor"].items():
                    total[name] += anchor.double() - tree[name]
        run = pc.simulate(pipeline, moved, states)
        trees, states = run.trees, run.states
    for name, expected in total.items():
        moved_by = (start()[name].double() - states[0]["diloco"]["anchor"][name]) * RANKS
        residuals = sum(state["error_feedback"]["residual"][name].double() for state in states)
        torch.testing.assert_close(moved_by + residuals, expected, rtol=0, atol=1e-4)


def test_diloco_with_gossip_keeps_separate_outer_weights_per_rank():
    _, states, _ = train(STACKS[3], 4)
    anchors = [state["diloco"]["own_anchor"]["b"] for state in states]
    assert len({tuple(anchor.tolist()) for anchor in anchors}) > 1
    assert torch.equal(pc.reshard(STACKS[3], states, 6)[5]["diloco"]["own_anchor"]["b"], anchors[0])


def test_different_initial_weights_raise_at_the_first_outer_step():
    pipeline = pc.chain(pc.diloco(2), pc.ring_reduce())
    inits = [start(), start(), {**start(), "b": start()["b"] + 1}]
    states = [pipeline.init(each) for each in inits]
    once = pc.simulate(pipeline, inits, states)
    with pytest.raises(
        pc.TreeMismatchError, match="the replicas differ: 'b' has different values on rank 2 than on rank 0"
    ):
        pc.simulate(pipeline, once.trees, once.states)


def test_diloco_after_a_warm_up_starts_from_the_final_warm_up_weights():
    sync = pc.piecewise({0: pc.ring_reduce(), 2: pc.chain(pc.diloco(1), pc.ring_reduce())})
    states = [sync.init(torch.zeros(1))] * 2
    for x in (10.0, 10.0, 11.0):
        run = pc.simulate(sync, [torch.tensor([x])] * 2, states)
        states = run.states
    assert run.trees[0].item() == pytest.approx(10 + 0.7 * 1.9), "it began with the parameters of the first step"


def test_warm_up_before_diloco_supports_rank_weights_and_rejects_a_missing_leaf():
    inside = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce())
    sync = pc.piecewise({0: pc.ring_reduce(), 2: pc.chain(pc.diloco(1), inside)})
    tree = {"a": torch.ones(1), "b": torch.ones(1)}
    once = pc.simulate(sync, [tree] * 2, [sync.init(tree)] * 2, weights=[1, 3])
    with pytest.raises(pc.PipelineError, match="'b', which is missing from this step's input"):
        pc.simulate(sync, [{"a": torch.ones(1)}] * 2, once.states)
    states = pc.simulate(sync, [tree] * 2, once.states, weights=[1, 3]).states
    run = pc.simulate(sync, [{**tree, "a": torch.tensor([2.0])}] * 2, states, weights=[1, 3])
    assert run.trees[0]["a"].item() == pytest.approx(1 + 0.7 * 1.9, abs=0.02)


@pytest.mark.parametrize(
    ("before", "step"),
    [
        (pc.chain(pc.local_sgd(4), pc.ring_reduce()), 7),
        (pc.chain(pc.streaming_diloco(4, fragments=2), pc.ring_reduce()), 8),
        (pc.gossip_avg(), 8),
    ],
)
def test_switching_to_diloco_while_ranks_have_different_weights_raises(before: pc.Pipeline, step: int):
    later = pc.chain(pc.diloco(4), pc.ring_reduce())
    with pytest.raises(pc.PipelineError, match=f"step {step} ranks have different.*{step - 1}: ring_reduce"):
        pc.piecewise({0: before, step: later})
    assert pc.piecewise({0: before, step - 1: pc.ring_reduce(), step: later})


def test_replica_mismatch_error_on_a_mesh_names_the_differing_rank():
    pipeline = pc.diloco(1)(pc.chain(pc.ring_reduce(axis="local"), pc.ring_reduce(axis="node")))
    inits = [start(), {**start(), "b": start()["b"] + 1}, start(), start(), start(), start()]
    with pytest.raises(pc.TreeMismatchError, match="'b' has different values on rank 1 than on rank 0 \\(1 of 6 ranks"):
        pc.simulate(pipeline, inits, [pipeline.init(each) for each in inits], axes={"node": 2, "local": 3})


def test_diloco_leaves_integer_leaves_and_the_input_state_unchanged():
    tree = {"w": torch.ones(2), "batches": torch.tensor(3)}
    pipeline = pc.chain(pc.diloco(1, outer=pc.sgd()), pc.ring_reduce())
    state = pipeline.init(tree)
    run = pc.simulate(pipeline, [{"w": torch.full((2,), r), "batches": torch.tensor(r)} for r in (1, 3)], [state] * 2)
    run2 = pc.simulate(
        pipeline, [{"w": torch.full((2,), float(r)), "batches": torch.tensor(r)} for r in (1, 3)], [state] * 2
    )
    assert [t["batches"].item() for t in run2.trees] == [1, 3] == [t["batches"].item() for t in run.trees]
    assert torch.equal(run2.trees[0]["w"], torch.full((2,), 2.0))
    assert torch.equal(state["diloco"]["anchor"]["w"], torch.ones(2))
    assert run2.trees[0]["w"].data_ptr() != run2.states[0]["diloco"]["anchor"]["w"].data_ptr()


@pytest.mark.parametrize(
    ("call", "says"),
    [
        (pc.as_ddp_hook, "works on parameters"),
        (lambda p: pc.overlap(p, torch.nn.Linear(1, 1)), "works on parameters"),
        (lambda p: pc.sync_grads(p, torch.nn.Linear(1, 1)), "works on parameters, not on gradients; use sync_params"),
        (lambda p: pc.sync_fsdp(p, None, None), "works on parameters"),
        (pc.error_feedback(), "error_feedback"),
    ],
)
@pytest.mark.parametrize("transform", [pc.diloco(2), pc.local_sgd(2), pc.streaming_diloco(2)], ids=repr)
def test_gradient_only_apis_reject_parameter_pipelines(transform, call, says):
    with pytest.raises((pc.PipelineError, ValueError), match=says):
        call(pc.chain(transform, pc.compress("bf16"), pc.ring_reduce()))


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: pc.diloco(0), "every"),
        (lambda: pc.local_sgd(2.5), "every"),
        (lambda: pc.post_local_sgd(-1, every=2), "dense"),
        (lambda: pc.streaming_diloco(2, fragments=3), "at most every=2, got 3"),
        (lambda: pc.streaming_diloco(2, delay=2), "less than every=2 steps, got 2"),
        (lambda: pc.streaming_diloco(2, alpha=1), r"in \[0, 1\), got 1"),
        (lambda: pc.nesterov(0), "positive"),
        (lambda: pc.nesterov(1, momentum=1), r"in \[0, 1\), got 1"),
    ],
)
def test_invalid_local_sgd_and_diloco_options_raise(make, says):
    with pytest.raises(ValueError, match=says):
        make()


def test_parameter_shape_that_differs_from_the_state_raises():
    pipeline = pc.chain(pc.diloco(1), pc.ring_reduce())
    with pytest.raises(pc.PipelineError, match=r"\(3,\) .* in diloco.anchor for leaf 'b', but expected \(4,\)"):
        pc.simulate(pipeline, [{"b": torch.ones(4)}] * 2, [pipeline.init({"b": torch.ones(3)})] * 2)


# Digits -------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def dense() -> tuple[diloco_digits.Digits, float]:
    digits = diloco_digits.Digits.load()
    return digits, diloco_digits.train("dense", digits, 120).accuracy


@pytest.mark.parametrize("name", ["local SGD", "DiLoCo, int8", "streaming DiLoCo"])
def test_local_steps_on_digits_are_about_as_accurate_as_averaging_every_step(name, dense):
    digits, accuracy = dense
    training = diloco_digits.train(name, digits, 120)
    assert accuracy > 0.93
    assert training.accuracy >= accuracy - 0.015
    tree = 4 * (64 * 64 + 64 + 64 * 10 + 10)
    padded = 8 * 5 * (128 + 4)  # in int8, the leaves take 39 blocks of 128 with a scale each, and a rank gets 5
    sent = 6 * (padded if "int8" in name else tree)
    sent -= 4 * 64 * 64 if name == "streaming DiLoCo" else 0  # the last fragment is used after the end
    assert training.sent == pytest.approx(sent * 2 * 7 / 8, rel=0.03), "6 rounds of a ring over 8 ranks"


def test_diloco_example_runs_and_reports_the_bytes_sent():
    output = example("diloco_digits.py", "--steps", "20", n=1)
    assert "Digits, 20 steps on 8 simulated ranks, rounds of 20 steps" in output
    assert re.search(r"DiLoCo, int8 .* [\d,]+ B", output)


def test_an_infinite_buffer_is_not_treated_as_overflow():
    """Check that DiLoCo's outer step still updates the parameters if a buffer holds -inf, as attention masks do."""
    sync = with_buffers(pc.chain(pc.diloco(1, outer=pc.sgd(1.0)), pc.ring_reduce()), ["mask", "mean"])
    start = {"w": torch.zeros(2), "mask": torch.tensor([0.0, -torch.inf]), "mean": torch.zeros(1)}
    trees = [{**start, "w": torch.full((2,), 3.0 * rank), "mean": torch.tensor([float(rank)])} for rank in range(2)]
    run = pc.simulate(sync, trees, [sync.init(start)] * 2)
    for tree in run.trees:
        assert {path: leaf.tolist() for path, leaf in tree.items()} == {
            "w": [1.5, 1.5],
            "mask": [0, -torch.inf],
            "mean": [0.5],
        }


def test_a_running_variance_buffer_stays_positive_under_gossip():
    sync, start = with_buffers(pc.recipes.noloco(1), ["var"]), {"w": torch.ones(1), "var": torch.ones(1)}
    states, trees = [sync.init(start)] * 4, [{"w": torch.ones(1), "var": torch.tensor([0.01 * r])} for r in range(4)]
    for _ in range(12):  # an outer momentum would overshoot
        run = pc.simulate(sync, trees, states)
        trees, states = run.trees, run.states
        assert all(tree["var"] >= 0 for tree in trees)
    assert [tree["var"].item() for tree in trees] == pytest.approx([0.015] * 4, abs=1e-3)


@pytest.mark.parametrize("reducer", [pc.trimmed_mean(1), pc.median_avg(), pc.capped_avg(), pc.senders_avg()], ids=repr)
def test_buffers_ignore_an_outlier_rank_under_robust_reducers(reducer: pc.Pipeline):
    sync = with_buffers(pc.chain(pc.diloco(1), reducer), ["var", "mask"])
    start = {"w": torch.ones(1), "var": torch.ones(1), "mask": torch.tensor([0.0, -torch.inf])}
    trees = [{**start, "var": torch.tensor([each])} for each in (0.01, 0.02, 0.03, 1e9)]
    for tree in pc.simulate(sync, trees, [sync.init(start)] * 4).trees:
        assert tree["var"].item() == pytest.approx(0.025)
        assert tree["mask"].tolist() == [0, -torch.inf]


@pytest.mark.parametrize("rounds", [pc.diloco(1), pc.streaming_diloco(2, fragments=2)], ids=repr)
def test_torchopt_outer_optimizer_handles_freezing_and_unfreezing_parameters(rounds: pc.Transform):
    # torchopt's states identify leaves by position. Every leaf must be updated as if it were alone.
    params = {"a": torch.zeros(3), "b": torch.zeros(2), "c": torch.zeros(5)}
    outer = torchopt.sgd(lr=0.7, momentum=0.9)
    sync = pc.chain(dataclasses.replace(rounds, outer=outer), pc.ring_reduce())
    alone = pc.chain(dataclasses.replace(rounds, outer=pc.sgd(0.7, momentum=0.9)), pc.ring_reduce())
    got = wanted = params
    states = [[each.init(params)] * 2 for each in (sync, alone)]
    for step in range(10):
        active_paths = params.keys() - ({"a"} if step in (2, 3, 6, 7) else set())  # frozen, and then not
        moved = {path: -float(1 + 10 * i) for i, path in enumerate(params)}
        for i, each in enumerate((sync, alone)):
            before = (got, wanted)[i]
            trees = [{path: before[path] + moved[path] for path in sorted(active_paths)}] * 2
            run = pc.simulate(each, trees, states[i])
            states[i] = run.states
            got, wanted = ({**before, **run.trees[0]}, wanted) if i == 0 else (got, {**before, **run.trees[0]})
        for path in params:
            torch.testing.assert_close(got[path], wanted[path])


@pytest.mark.filterwarnings("ignore:partition. the rule .* is never used")
def test_a_newly_active_leaf_does_not_reset_the_outer_optimizer_step_count():
    counts: list[int] = []

    def update(gradients: Any, state: Any, params: Any) -> Any:
        counts.append(state["count"])
        return {path: -g for path, g in gradients.items()}, {"count": state["count"] + 1}

    sync = pc.chain(pc.diloco(1, outer=(lambda params: {"count": 0}, update)), pc.ring_reduce())
    tree = {"a": torch.zeros(1), "b": torch.zeros(1)}
    states = [sync.init(tree)]
    for active_paths in ("b", "b", "ab"):
        states = pc.simulate(sync, [{path: tree[path] for path in active_paths}], states).states
    assert counts == [0, 1, 2]
    pc.simulate(pc.partition({"experts.*": sync, "*": pc.ring_reduce()}), [tree])  # a model without experts


AROUND = {
    "alone": lambda rounds: rounds,
    "skip_nonfinite": lambda rounds: pc.chain(pc.skip_nonfinite(), rounds),
    "partition": lambda rounds: pc.partition({"*": rounds}),
    "piecewise": lambda rounds: pc.piecewise({0: rounds}),
}


@pytest.mark.parametrize("around", AROUND)
def test_rank_weights_apply_to_pseudo_gradients_inside_any_wrapper(around: str):
    # If the parameters themselves were weighted, int8 would quantize them instead of their small changes.
    generator = torch.Generator().manual_seed(0)
    start = torch.randn(4096, generator=generator)
    moved = [torch.randn(4096, generator=generator) * 1e-3 for _ in range(2)]
    rounds = pc.chain(pc.diloco(1, outer=pc.sgd(1.0)), pc.compress("int8"), pc.ring_reduce())
    sync = AROUND[around](rounds)
    run = pc.simulate(sync, [start + each for each in moved], [sync.init(start)] * 2, weights=[1, 3])
    expected = (moved[0] + 3 * moved[1]) / 4
    assert float((run.trees[0] - start - expected).norm() / expected.norm()) < 0.02


@pytest.mark.parametrize(
    "rounds", [pc.diloco(1, outer=pc.sgd(1.0)), pc.streaming_diloco(1, fragments=1, outer=pc.sgd(1.0))]
)
def test_initial_weights_must_match_only_along_the_reduced_mesh_dim(rounds):
    # Along "shard" each rank has another part of the model.
    sync, starts = (
        pc.chain(rounds, pc.ring_reduce(axis="replicate")),
        [{"w": torch.tensor([5.0 * (r % 2)])} for r in range(4)],
    )
    moved = [{"w": start["w"] + 10.0**rank} for rank, start in enumerate(starts)]
    run = pc.simulate(sync, moved, [sync.init(start) for start in starts], axes={"replicate": 2, "shard": 2})
    assert [tree["w"].item() for tree in run.trees] == pytest.approx([50.5, 510.0, 50.5, 510.0])
    with pytest.raises(pc.TreeMismatchError, match="the replicas differ"):
        pc.simulate(sync, moved, [sync.init(start) for start in starts], axes={"shard": 2, "replicate": 2})


def test_piecewise_inside_diloco_works_before_the_first_outer_step():
    rounds = pc.chain(pc.diloco(3), pc.piecewise({0: pc.ring_reduce(), 1: pc.all_to_all_avg()}))
    sync = pc.partition({"a": rounds, "*": pc.ring_reduce()})  # so that local steps communicate too
    trees = [{"a": torch.tensor([each]), "b": torch.tensor([each])} for each in (1.0, 3.0)]
    states = [sync.init({"a": torch.zeros(1), "b": torch.zeros(1)})] * 2
    for _ in range(3):
        run = pc.simulate(sync, trees, states)
        states = run.states
        assert [tree["b"].item() for tree in run.trees] == [2.0, 2.0]
    assert run.trees[0]["a"].item() == run.trees[1]["a"].item() != 0
