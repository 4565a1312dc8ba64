"""Tests the values that `pc.metrics` reports under a custom loop, the DDP hook and `overlap`."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc
from tests.support.ranks import on_ranks
from tests.support.ways_to_synchronise import Hook, Loop, Overlap

SYNC = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce())


def norm(leaves: list[Tensor]) -> float:
    return float(torch.cat([leaf.double().flatten() for leaf in leaves]).norm())


@on_ranks(2, way=(Loop, Hook, Overlap), scaled=(False, True))
def test_metrics_are_correct_under_every_gradient_adapter(rank: int, n: int, way: type[Hook], scaled: bool):
    torch.manual_seed(0)
    scale = 1024.0 if scaled else 1.0
    model = nn.Linear(6, 300)
    adapter = way(SYNC)
    net = adapter.begin(model, limit=1e-3, scale=(lambda: scale) if scaled else None)
    pc.metrics()
    for step in range(5):
        x = torch.randn(4, 6, generator=torch.Generator().manual_seed(2 * step + rank))
        if step == 3 and rank == 1:
            x[0] = torch.inf
        model.zero_grad()
        with pc.traffic() as sent:
            (net(x).square().mean() * scale).backward()
            adapter.finish()
        metrics = pc.metrics(adapter.state())
        assert metrics["bytes"] == sent.bytes > 0
        assert metrics["skipped"] == (step == 3)
        assert metrics["seconds_waited"] > 0
        residual = adapter.state()["error_feedback"]["residual"]
        assert metrics["residual_norm"] == pytest.approx(norm(list(residual.values())))
        assert metrics["residual_norm"] > 0
        assert set(metrics) == {"bytes", "seconds_waited", "skipped", "residual_norm", "grad_norm"}
        if step == 3:
            assert metrics["grad_norm"] != metrics["grad_norm"], "NaN"
            continue
        mean = local_gradients(model, x)
        for grad in mean:
            dist.all_reduce(grad)
        assert metrics["grad_norm"] == pytest.approx(norm(mean) / n, rel=0.02)  # int8
    cleared = pc.metrics()
    assert {name: cleared[name] for name in ("bytes", "seconds_waited", "skipped", "residual_norm")} == dict.fromkeys(
        ("bytes", "seconds_waited", "skipped", "residual_norm"), 0.0
    )


def local_gradients(model: nn.Module, x: Tensor) -> list[Tensor]:
    return list(torch.autograd.grad(model(x).square().mean(), list(model.parameters())))


def test_metrics_rejects_an_argument_that_is_not_a_pipeline_state():
    with pytest.raises(TypeError, match=r"expected a pipeline's state, such as hook.state, got object"):
        pc.metrics(object())  # type: ignore[arg-type]


def test_simulate_leaves_the_process_metrics_unchanged():
    pc.metrics()
    before = pc.metrics()
    clipped = pc.chain(pc.ring_reduce(), pc.clip_by_global_norm(1.0))
    pc.simulate(clipped, [torch.full((3,), 7.0)] * 2)
    assert pc.metrics() == before


@pytest.mark.parametrize(("pipeline", "error"), [(None, pc.PipelineError), ("off", ValueError), ("DDP", ValueError)])
def test_attach_names_a_baseline_when_it_is_asked_for_one(pipeline, error):
    with pytest.raises(error, match='for a baseline, use "dense"'):
        pc.attach(pipeline, nn.Linear(1, 1))
