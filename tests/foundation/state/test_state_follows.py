"""Tests how pipeline state tracks parameters: wrapper prefixes, frozen parameters, and layers that some steps skip."""

from __future__ import annotations

import copy
import re
from contextlib import nullcontext
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import ptcollect as pc

INT4 = pc.chain(pc.error_feedback(), pc.compress("int4"), pc.ring_reduce())


@pytest.fixture
def alone(tmp_path):
    dist.init_process_group("gloo", init_method=(tmp_path / "store").as_uri(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


# Names --------------------------------------------------------------------------------------------------------------


def net() -> nn.Sequential:
    return nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))


WRAPPED = {
    "compiled": lambda model: torch.compile(model, backend="eager"),
    "checkpointed": lambda model: nn.Sequential(checkpoint_wrapper(model[0]), model[1]),
    "in DDP": nn.parallel.DistributedDataParallel,
    "compiled in DDP": lambda model: nn.parallel.DistributedDataParallel(torch.compile(model, backend="eager")),
    "DDP compiled": lambda model: torch.compile(nn.parallel.DistributedDataParallel(model), backend="eager"),
}


@pytest.mark.parametrize("wrapped", WRAPPED)
def test_state_keys_and_partition_rules_ignore_wrapper_prefixes(alone, wrapped):
    plain = net()
    model = WRAPPED[wrapped](plain)
    sync = pc.partition({"0.*": INT4, "*": pc.chain(pc.scale(0.0), pc.ring_reduce())})
    assert sync.init(model)["error_feedback"]["residual"].keys() == {"0.weight", "0.bias"}
    ddp = getattr(model, "_orig_mod", model)
    with ddp.no_sync() if isinstance(ddp, nn.parallel.DistributedDataParallel) else nullcontext():
        model(torch.ones(1, 2)).sum().backward()
    pc.sync_grads(sync, model, None)
    assert plain[0].bias.grad.abs().sum() > 0, "the rule for 0.* did not match"
    assert plain[1].bias.grad.abs().sum() == 0, "the rule for the others did not match"
    with pytest.raises(pc.PipelineError, match=re.escape("no rule matches '0.bias', '0.weight'")):
        pc.sync_grads(pc.partition({"1.*": pc.ring_reduce()}), model)


def test_the_torch_compile_prefix_is_kept_in_results_and_stripped_from_state_keys():
    params = {name: p.detach() for name, p in torch.compile(net(), backend="eager").named_parameters()}
    assert all(name.startswith("_orig_mod.") for name in params)
    run = pc.simulate(INT4, [params] * 2)
    assert run.trees[0].keys() == params.keys()
    assert run.states[0]["error_feedback"]["residual"].keys() == dict(net().named_parameters()).keys()


def test_a_module_called_module_keeps_its_name():
    model = nn.ModuleDict({"module": nn.Linear(1, 1, bias=False)})
    assert INT4.init(model)["error_feedback"]["residual"].keys() == {"module.weight"}


# Frozen parameters --------------------------------------------------------------------------------------------------


def test_frozen_parameters_have_no_state():
    model = net()
    model[0].requires_grad_(False)
    for params in (model, dict(model.named_parameters())):
        assert INT4.init(params)["error_feedback"]["residual"].keys() == {"1.weight", "1.bias"}
    tensors = {name: p.detach() for name, p in model.named_parameters()}  # plain tensors never count as frozen
    assert INT4.init(tensors)["error_feedback"]["residual"].keys() == tensors.keys()


# Leaves absent in some steps ----------------------------------------------------------------------------------------

STEPS: dict[str, list[str]] = {
    "heads in turn": ["trunk a", "trunk b"] * 4,
    "unfrozen later": ["a"] * 3 + ["trunk a"] * 3 + ["trunk a b"] * 3,
    "nothing in common": ["a", "b", "a", "b", "trunk", "a b"],
}
SYNCS = {
    "int4": INT4,
    "in buckets": pc.chain(pc.bucketize(), pc.error_feedback(), pc.compress("int4"), pc.all_to_all_avg()),
    "low_rank": pc.chain(pc.error_feedback(), pc.low_rank(1), pc.ring_reduce()),
    "partition": pc.partition({"a": INT4, "*": pc.chain(pc.error_feedback(), pc.low_rank(1), pc.ring_reduce())}),
}


def gradient(rank: int, step: int, path: str) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1000 * rank + 10 * step + len(path))
    return torch.randn(6, 7, generator=generator)


@pytest.mark.parametrize("steps", STEPS)
@pytest.mark.parametrize("sync", SYNCS)
def test_a_residual_is_kept_while_its_parameter_has_no_gradient(sync, steps):
    """Check that error feedback loses nothing when a parameter has no gradient in some steps.

    In float64, the sum of all input gradients must equal the sum of all outputs plus the final residuals.
    """
    n, states = 3, [SYNCS[sync].init({"a": torch.zeros(6, 7)})] * 3
    undelivered: dict[str, torch.Tensor] = {}
    for step, names in enumerate(STEPS[steps]):
        trees = [{path: gradient(rank, step, path) for path in names.split()} for rank in range(n)]
        run = pc.simulate(SYNCS[sync], trees, states)
        for path in trees[0]:
            undelivered[path] = (
                undelivered.get(path, torch.zeros(6, 7, dtype=torch.float64)) - n * run.trees[0][path].double()
            )
            undelivered[path] += sum(tree[path].double() for tree in trees)
        states = run.states
    residual_sums = {path: torch.zeros(6, 7, dtype=torch.float64) for path in undelivered}
    for state in states:
        for key in ("error_feedback", "error_feedback_1"):
            for path, residual in state.get(key, {"residual": {}})["residual"].items():
                residual_sums[path] += residual.double()
    for path, rest in undelivered.items():
        assert float(rest.abs().max()) > 0.1, f"{path}: nothing was dropped, so this test sees nothing"
        torch.testing.assert_close(residual_sums[path], rest, rtol=0, atol=1e-4)


@dataclass(frozen=True, repr=False)
class Forgetful(pc.Transform):
    """A custom momentum stage that returns state only for the parameters present in the current step."""

    stateful = True

    def init(self, inner, params):
        return {"m": {path: torch.zeros_like(p) for path, p in params.items()}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, comm):
        m = {path: 0.5 * state["m"][path] + g for path, g in tree.items()}
        out, inner_state = await inner.apply(m, state["inner"], comm)
        return out, {"m": m, "inner": inner_state}


def test_a_custom_stages_state_is_kept_for_absent_parameters():
    sync = pc.chain(Forgetful(), pc.ring_reduce())
    one, states = torch.ones(2), [sync.init({"a": torch.zeros(2)})] * 2
    for names, expected in (("a", [1.0]), ("b", [1.0]), ("a b", [1.5, 1.5]), ("b", [1.75]), ("a", [1.75])):
        run = pc.simulate(sync, [dict.fromkeys(names.split(), one)] * 2, states)
        assert [float(leaf[0]) for leaf in run.trees[0].values()] == expected, names
        states = run.states


@pytest.mark.parametrize("rounds", [pc.diloco(2), pc.streaming_diloco(2), pc.streaming_diloco(2, delay=1)], ids=repr)
def test_diloco_requires_init_before_it_accepts_a_new_parameter(rounds):
    sync = pc.chain(rounds, pc.ring_reduce())
    before, both = {"a": torch.zeros(2)}, {"a": torch.zeros(2), "b": torch.ones(2)}
    old_states = pc.simulate(sync, [before] * 2, [sync.init(before)] * 2).states
    with pytest.raises(
        pc.PipelineError, match=r"(?s)no initial value for parameter 'b'.*state = pipeline.init\(module, state\)"
    ):
        pc.simulate(sync, [both] * 2, old_states)
    states = [sync.init(both, state) for state in old_states]
    assert states[0]["step"] == 1
    for step in range(4):
        moved = [{path: leaf + rank + step for path, leaf in both.items()} for rank in range(2)]
        run = pc.simulate(sync, moved, states)
        states = run.states
    # Both parameters got the same update, from their different initial values.
    assert torch.equal(run.trees[0]["b"] - 1, run.trees[0]["a"])


def test_the_first_sync_params_call_counts_as_a_step_for_local_sgd_but_not_for_diloco(alone):
    averaging = pc.piecewise({0: pc.ring_reduce(), 5: pc.chain(pc.local_sgd(2), pc.ring_reduce())})
    for pipeline, step in ((averaging, 1), (pc.chain(pc.diloco(2), pc.ring_reduce()), 0)):
        assert pc.sync_params(pipeline, net(), None)["step"] == step


# Mismatched states --------------------------------------------------------------------------------------------------


def make_damaged_states(change) -> list:
    sync = SYNCS["low_rank"]
    states = pc.simulate(sync, [{"w": torch.eye(9)}] * 2).states
    states[1] = copy.deepcopy(states[1])  # on one rank only: the error must reach the other rank
    change(states[1])
    return states


def change_residual(function):
    def change(state):
        state["error_feedback"]["residual"]["w"] = function(state["error_feedback"]["residual"]["w"])

    return change


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (change_residual(torch.Tensor.half), r"\(9, 9\) torch.float16 in error_feedback.residual .* torch.float32"),
        (change_residual(torch.Tensor.double), r"torch.float64 in error_feedback.residual for leaf 'w'"),
        (change_residual(lambda e: e[0]), r"\(9,\) torch.float32 in error_feedback.residual for leaf 'w'"),
        (change_residual(lambda e: 3), r"has a number \(int\) in error_feedback.residual for leaf 'w'"),
        (lambda state: state["low_rank"]["basis"].clear(), r"has .* for leaf 'w' but no low_rank.basis"),
        (lambda state: state["error_feedback"].clear(), r"has no error_feedback.residual"),
        (lambda state: state.update(low_rank=None), r"has no low_rank"),
        (lambda state: state.pop("low_rank"), r"expected the keys .*'low_rank'"),
    ],
)
def test_a_corrupted_state_raises_an_error_that_names_the_entry(change, says):
    with pytest.raises(pc.PipelineError, match=says):
        pc.simulate(SYNCS["low_rank"], [{"w": torch.eye(9)}] * 2, make_damaged_states(change))


def test_a_low_rank_state_of_another_approximation_rank_raises():
    other = pc.chain(pc.error_feedback(), pc.low_rank(2), pc.ring_reduce())
    with pytest.raises(pc.PipelineError, match=r"\(9, 1\) .* in low_rank.basis for leaf 'w', but expected \(9, 2\)"):
        pc.simulate(other, [{"w": torch.eye(9)}] * 2, make_damaged_states(lambda state: None))


def test_a_choco_gossip_state_of_another_topology_raises():
    def choco(topology):
        return pc.chain(pc.error_feedback(), pc.compress("int8"), pc.gossip_avg(topology))

    ring = pc.simulate(choco("ring"), [{"w": torch.full((3,), float(rank))} for rank in range(4)])
    with pytest.raises(
        pc.PipelineError, match=r'created for gossip_avg\("ring"\), but this pipeline uses gossip_avg\("exponential"\)'
    ):
        pc.simulate(choco("exponential"), ring.trees, ring.states)


# Arguments ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("adapter", [pc.sync_grads, pc.sync_params, pc.overlap, pc.as_ddp_hook])
def test_swapped_pipeline_and_model_arguments_raise(adapter):
    with pytest.raises(TypeError, match=rf"{adapter.__name__}\(pipeline, \w+\): the pipeline comes first; got Linear"):
        adapter(nn.Linear(1, 1), pc.ring_reduce())
    with pytest.raises(TypeError, match=r"simulate\(pipeline, trees\): the pipeline comes first; got list"):
        pc.simulate([torch.ones(2)], pc.ring_reduce())
    with pytest.raises(TypeError, match=r"plan\(pipeline, params\): the pipeline comes first; got str"):
        pc.plan("124M", pc.ring_reduce(), world=2, link=pc.Link("1gbit"))
    with pytest.raises(TypeError, match=r"sync_fsdp\(pipeline, model, group\): the pipeline comes first; got Linear"):
        pc.sync_fsdp(nn.Linear(1, 1), pc.ring_reduce(), None)


def test_overlap_accepts_an_iterator_of_parameters(alone):
    model = net()
    handle = pc.overlap(pc.ring_reduce(), model.parameters())
    with handle:
        model(torch.ones(1, 2)).sum().backward()
    assert all(p.grad is not None for p in model.parameters())
    handle.remove()
