"""Tests the error or warning for a clipping or custom stage that runs under a GradScaler not passed as `loss_scale`.

Any unexpected warning fails a test.
"""

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.ranks import on_ranks


def clamp(grads):
    return {name: grad.clamp(-1, 1) for name, grad in grads.items()}


STAGES = {
    "stateless": pc.stateless(clamp),
    "clip_by_value": pc.clip_by_value(1.0),
    "clip_by_global_norm": pc.clip_by_global_norm(1.0),
}


def train(rank, stage, adapter, *, passes_scaler=False, unscales=False):
    """Return how far two steps move a weight whose mean gradient is 0.5."""
    model, scaler = torch.nn.Linear(1, 1, bias=False), torch.amp.GradScaler("cpu", init_scale=64.0)
    weight, optimizer = torch.nn.init.zeros_(model.weight), torch.optim.SGD(model.parameters(), lr=1.0)
    pipeline, options = pc.chain(pc.average(), stage), {"loss_scale": scaler} if passes_scaler else {}
    if adapter == "hook":
        model = DistributedDataParallel(model)
        model.register_comm_hook(None, pc.as_ddp_hook(pipeline, model, **options))
    elif adapter == "attach":
        pc.attach(pipeline, model, optimizer, **options)
    for _ in range(2):
        optimizer.zero_grad()
        scaler.scale(model(torch.tensor([0.25 + 0.5 * rank]))).backward()
        if unscales:
            scaler.unscale_(optimizer)
        if adapter == "sync_grads":
            pc.sync_grads(pipeline, model, **options)
        scaler.step(optimizer)
        scaler.update()
    return -weight.item()


@on_ranks(2, name=list(STAGES), adapter=["sync_grads", "hook", "attach"])
def test_a_missing_loss_scale_is_reported_and_passing_the_scaler_fixes_it(rank, n, name, adapter):
    if name == "stateless":  # it may be linear
        with pytest.warns(RuntimeWarning, match=f"{name}.*pass loss_scale=scaler") as caught:
            assert train(rank, STAGES[name], adapter) == pytest.approx(2 / 64)
        assert len(caught) == 1
    else:
        with pytest.raises(pc.PipelineError, match=f"{name}.*pass loss_scale=scaler"):
            train(rank, STAGES[name], adapter)
    assert train(rank, STAGES[name], adapter, passes_scaler=True) == 1


@on_ranks(2)
def test_correct_programs_get_no_warning(rank, n):
    clip, x = STAGES["clip_by_value"], torch.tensor([3.0])
    assert train(rank, clip, "sync_grads", unscales=True) == 1
    assert train(rank, pc.scale(2.0), "sync_grads") == 2
    scaler = torch.amp.GradScaler("cpu")
    assert clip(x) == 1  # it has scaled nothing yet
    scaler.scale(x)
    assert clip(x, loss_scale=1.0) == 1
    assert clip([3.0, x[0]]) == [1, 1]
    pc.sync_params(clip, torch.nn.Linear(1, 1))
    scaler.cycle = scaler
    del scaler
    assert clip(x) == 1
