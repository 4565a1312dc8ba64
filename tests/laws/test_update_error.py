"""Test `measure_update_error` against a float64 reference loop, and test its argument validation."""

import copy
import functools
import math
import weakref

import pytest
import torch
from torch.optim import SGD, AdamW

import ptcollect as pc
from ptcollect.testing import measure_update_error


def draw_steps(steps=4, ranks=2, dtype=torch.float32, outlier=1.0):
    grads = torch.randn(steps, ranks, 5, 256, generator=torch.Generator().manual_seed(0))
    grads[..., 7] *= outlier
    return [[{"w": grad[:4], "b": grad[4]} for grad in step] for step in grads.to(dtype)]


def compute_adam_updates(grads):
    first = second = 0.0
    updates = []
    for step, grad in enumerate(grads, start=1):
        first = 0.9 * first + 0.1 * grad
        second = 0.999 * second + 0.001 * grad**2
        updates.append(first / (1 - 0.9**step) / ((second / (1 - 0.999**step)).sqrt() + 1e-8))
    return torch.stack(updates)


def compute_reference(pipeline, steps, warmup, nodes=None):
    states = None
    results = []
    for trees in steps:
        run = pc.simulate(pipeline, trees, states, nodes=nodes, backend="nccl")
        states = run.states
        results.append(run.trees[0])
    errors = {}
    for path in results[0]:
        exact = compute_adam_updates(sum(tree[path].double() for tree in trees) / len(trees) for trees in steps)
        lossy = compute_adam_updates(result[path].double() for result in results)
        errors[path] = float((lossy - exact)[warmup:].norm() / exact[warmup:].norm())
    return errors


@pytest.mark.parametrize(
    ("pipeline", "dtype", "nodes"),
    [
        ("sqrt8", torch.float32, None),
        ("sqrt8", torch.float32, 2),
        ("sqrt8", torch.bfloat16, None),
        ("int4", torch.float32, None),
        ("topk(0.25)", torch.float64, None),
    ],
)
def test_measure_update_error_matches_a_float64_reference(pipeline, dtype, nodes):
    steps = draw_steps(ranks=4, dtype=dtype)
    optimizer = functools.partial(AdamW, lr=0.5, weight_decay=0.5)  # neither affects the error
    errors = measure_update_error(pipeline, steps, optimizer, nodes=nodes, warmup=2)
    assert errors == pytest.approx(compute_reference(pipeline, steps, 2, nodes), rel=1e-3)


def test_update_error_with_gradient_outliers_is_below_3_percent_for_sqrt8_but_not_int8():
    steps = draw_steps(steps=24, outlier=300.0)
    for step in steps:
        for tree in step:
            tree["w"] += 1.0  # the signal, which is as large as the noise of one batch
    errors = {name: measure_update_error(name, steps, AdamW)["w"] for name in ("sqrt8", "int8")}
    assert errors["sqrt8"] == pytest.approx(compute_reference("sqrt8", steps, 16)["w"], rel=1e-3)
    assert errors["sqrt8"] < 0.03
    assert errors["int8"] > 0.1


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="needs torch.optim.Muon")
def test_doubling_the_gradients_causes_an_update_error_with_sgd_but_not_muon():
    steps = [[{"layers": [tree["w"]]} for tree in step] for step in draw_steps()]
    doubled = pc.chain(pc.average(), pc.scale(2.0))
    assert measure_update_error(doubled, steps, SGD, warmup=0) == pytest.approx({"layers.0": 1.0})
    assert measure_update_error(doubled, steps, torch.optim.Muon, warmup=0) == {"layers.0": 0.0}


def test_measure_update_error_does_not_modify_the_input_gradients():
    steps = draw_steps()
    original = copy.deepcopy(steps)
    optimizer = functools.partial(SGD, momentum=0.9, nesterov=True, foreach=True)  # it writes to .grad
    measure_update_error("int8", steps, optimizer, warmup=0)
    torch.testing.assert_close(steps, original, rtol=0, atol=0)


@pytest.mark.parametrize("pipeline", ["sqrt8", "int8"])
def test_measure_update_error_accepts_a_gradient_generator_and_frees_consumed_gradients(pipeline):
    weight = torch.ones(8, requires_grad=True)
    storages = []

    def compute_gradients(rank):
        (grad,) = torch.autograd.grad((weight**2 * rank).sum(), weight)
        storages.append(weakref.ref(grad.untyped_storage()))
        return {"w": grad}

    def generate_steps():
        for _ in range(3):
            yield [compute_gradients(rank) for rank in range(2)]
            assert not any(storage() is not None for storage in storages)

    assert list(measure_update_error(pipeline, generate_steps(), AdamW, warmup=1)) == ["w"]


def test_a_gradient_that_is_none_on_some_ranks_counts_as_zeros():
    steps = draw_steps()
    steps[0][0]["w"].zero_()
    expected = compute_reference("int8", steps, 1)
    steps[0][0]["w"] = None
    assert measure_update_error("int8", steps, AdamW, warmup=1) == pytest.approx(expected, rel=1e-3)


def test_a_gradient_that_is_none_on_all_ranks_skips_the_optimizer_step():
    steps = draw_steps()
    expected = compute_reference("int8", [[{"w": tree["w"]} for tree in step] for step in steps[1::2]], 0)
    for index, step in enumerate(steps):
        for tree in step:
            tree["frozen"] = None
            tree["w"] = tree["w"] if index % 2 else None
            tree["b"] = tree["b"] if index == 0 else None
    assert measure_update_error("int8", steps, AdamW, warmup=1) == pytest.approx(expected, rel=1e-3)


def test_relative_error_is_zero_or_inf_if_the_exact_update_is_zero():
    values = (257.0, -256.0, -1.0, 0.0)  # bfloat16 rounds the first
    step = [{"zero": torch.zeros(3), "empty": torch.zeros(0), "cancels": torch.tensor(value)} for value in values]
    errors = measure_update_error('chain(compress("bf16"), all_gather_avg())', [step], AdamW, warmup=0)
    assert errors == {"zero": 0.0, "empty": 0.0, "cancels": math.inf}


GRAD = torch.ones(3)
MISTAKES = {
    "got an instance of AdamW; pass the class": (TypeError, lambda: {"optimizer": AdamW([GRAD])}),
    "got AdamW with other parameters": (TypeError, lambda: {"optimizer": lambda _: AdamW([GRAD])}),
    "diloco.*runs on weights": (pc.PipelineError, lambda: {"pipeline": "recipes.diloco()"}),
    "gossip_avg.*runs on weights": (pc.PipelineError, lambda: {"pipeline": 'gossip_avg("ring")'}),
    "more than warmup=4 steps, got 4": (ValueError, lambda: {"warmup": 4}),
    ">= 0, got -1": (ValueError, lambda: {"warmup": -1}),
    "at least 2 ranks, got 1": (ValueError, lambda: {"steps": [[GRAD]]}),
    "one pytree per rank, got dict": (TypeError, lambda: {"steps": [{"w": GRAD}]}),
    "got 'b' on only one": (ValueError, lambda: {"steps": [[{"w": GRAD}, {"w": -GRAD, "b": GRAD}]]}),
    "step 0, leaf 'w'.*Inf on rank 1": (ValueError, lambda: {"steps": [[{"w": GRAD}, {"w": GRAD / 0}]]}),
    "same tensor on ranks 0 and 2": (ValueError, lambda: {"steps": [[GRAD, -GRAD, GRAD.detach()]]}),
    "got torch.int64": (TypeError, lambda: {"steps": [[GRAD.long(), GRAD.long()]]}),
    "got only None": (ValueError, lambda: {"steps": [[{"w": None}, {"w": None}]]}),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_invalid_arguments_raise(message):
    error, make_changes = MISTAKES[message]
    arguments = {"pipeline": "sqrt8", "steps": draw_steps(), "optimizer": AdamW, "warmup": 0}
    with pytest.raises(error, match=message):
        measure_update_error(**arguments | make_changes())
