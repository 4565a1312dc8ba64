"""Test pipelines under `torch.compile` (one graph break, no recompilation, identical results) and the profiler."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad

import ptcollect as pc
from tests.support import oracle
from tests.support.ranks import on_ranks

MEAN = pc.chain(pc.bucketize(64), pc.ring_reduce(), pc.clip_by_global_norm(1.0))
RESIDUALS = pc.chain(pc.error_feedback(), pc.bucketize(64), pc.compress("int8"), pc.ring_reduce())


def network() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2))


def batch(step: int, rank: int) -> Tensor:
    return torch.randn(3, 4, generator=torch.Generator().manual_seed(10 * step + rank + 1))


def assert_same(got: Any, wanted: Any) -> None:
    assert oracle.same_bits(got, wanted), f"got {got}, expected {wanted}"


@on_ranks(2)
def test_a_compiled_step_has_one_graph_break(rank: int, n: int):
    from torch._dynamo.testing import CompileCounter

    model = network()

    def loss(params: dict[str, Tensor], x: Tensor) -> Tensor:
        return functional_call(model, params, (x,)).square().mean()

    def plain(params: dict[str, Tensor], x: Tensor) -> dict[str, Tensor]:
        grads = MEAN(grad(loss)(params, x))
        return {name: p - 0.1 * grads[name] for name, p in params.items()}

    def stateful(params: dict[str, Tensor], x: Tensor, state: Any) -> Any:
        grads, state = RESIDUALS.update(grad(loss)(params, x), state)
        return {name: p - 0.1 * grads[name] for name, p in params.items()}, state

    first = {name: p.detach() for name, p in model.named_parameters()}
    counter = CompileCounter()
    compiled = torch.compile(plain, backend=counter)
    actual = eager = first
    for step in range(4):
        actual, eager = compiled(actual, batch(step, rank)), plain(eager, batch(step, rank))
        assert counter.frame_count == 2, f"{counter.frame_count} graphs after step {step}"  # before and after the break
    assert_same(actual, eager)

    counter = CompileCounter()
    compiled = torch.compile(stateful, backend=counter)
    (actual, state), (eager, wanted) = [(first, RESIDUALS.init(first))] * 2
    for step in range(4):
        actual, state = compiled(actual, batch(step, rank), state)
        eager, wanted = stateful(eager, batch(step, rank), wanted)
        assert counter.frame_count == 2, f"{counter.frame_count} graphs after step {step}"
    assert_same(actual, eager)
    assert_same(state["error_feedback"]["residual"], wanted["error_feedback"]["residual"])


@on_ranks(2)
def test_profiler_events_name_the_stages_and_communication_rounds(rank: int, n: int):
    one_bucket = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress("int8"), pc.ring_reduce())
    pipeline = pc.chain(pc.scale(2.0), one_bucket, pc.clip_by_global_norm(1.0))
    tree = {"a": batch(0, rank), "b": batch(1, rank)[0]}
    state = pipeline.init(tree)
    with torch.profiler.profile(acc_events=True) as profile:  # without it torch 2.11 warns
        pipeline.update(copy.deepcopy(tree), state)
        pc.ring_reduce()(torch.ones(100_000))
    names = {event.name.removeprefix("ptcollect: ") for event in profile.events() if "ptcollect: " in event.name}
    for wanted in (
        "scale(2.0)",
        "agreement, round 1",
        "pack <tensor>",
        "encode int8(16), bucket (b to a)",
        "ring_reduce, round 1 of bucket (b to a)",
        "ring_reduce, round 2 of bucket (b to a)",
        "decode and add int8(16), bucket (b to a)",
        "unpack <tensor>",
        "clip_by_global_norm(1.0)",
    ):
        assert wanted in names, f"{wanted!r} is not in {sorted(names)}"


@on_ranks(2)
def test_compiled_gradient_is_correct_across_the_graph_break(rank: int, n: int):
    mean = pc.ring_reduce()
    gradient = torch.compile(grad(lambda x: mean(x * x).sum()), backend="aot_eager")
    assert_same(gradient(torch.full((3,), rank + 1.0)), torch.full((3,), 2.0 * (rank + 1)))
