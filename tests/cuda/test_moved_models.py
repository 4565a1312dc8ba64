"""A model that is moved to the CPU between steps, as in RL trainers, leaves nothing of its size on the GPU."""

import gc

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.training import (
    TOLERANCES,
    assert_replicas_equal,
    build_model,
    build_sgd,
    compute_loss,
    gather_weights,
    make_batch,
    measure_error,
    train_on_cpu,
    wrap_model,
)
from tests.gpu.devices import reuses_ranks
from tests.support.releases import needs_fsdp2

MOVES = 3
WIDTH, LAYERS = 512, 3
MODEL_BYTES = 4 * LAYERS * WIDTH**2


def connect_adapter(adapter, model, optimizer):
    """Synchronize `model` with `adapter`, and return what the loop must call after backward."""
    if adapter == "hook":
        model.register_comm_hook(None, pc.as_ddp_hook("sqrt8", model))
    elif adapter == "overlap":
        return pc.overlap("sqrt8", model).wait
    elif adapter == "sync_grads":
        return lambda: pc.sync_grads("sqrt8", model)
    elif adapter == "local steps":
        pc.attach(pc.chain(pc.local_sgd(1), pc.average()), model, optimizer)
    elif adapter == "weights":
        pc.attach("sqrt8", model, optimizer, weights="sqrt8")
    elif adapter == "attach":
        pc.attach("sqrt8", model, optimizer)
    return lambda: None


def train_with_moves(model, adapter, batches):
    """Return the device memory that is allocated while the model is on the CPU, after each batch."""
    optimizer = build_sgd(model)
    after_backward, allocated = connect_adapter(adapter, model, optimizer), []
    for batch in batches:
        compute_loss(model, batch.cuda()).backward()
        after_backward()
        optimizer.step()
        optimizer.zero_grad()
        model.cpu()
        torch.cuda.synchronize()
        allocated.append(torch.cuda.memory_allocated())
        model.cuda()
    return allocated


def measure_kept_shares(rank, n, wrapper, adapters):
    kept = {}
    for adapter in ("warm-up", "stock", *adapters):
        gc.collect()
        torch.default_generator.manual_seed(0)
        before = torch.cuda.memory_allocated()
        model = wrap_model(wrapper, nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))))
        kept[adapter] = torch.tensor(train_with_moves(model, adapter, torch.ones(MOVES, 1, WIDTH))) - before
        del model
    return {adapter: float((kept[adapter] - kept["stock"]).max() / MODEL_BYTES) for adapter in adapters}


@pytest.mark.parametrize(
    ("wrapper", "adapters"),
    [
        ("plain", ["attach", "overlap", "sync_grads", "local steps"]),
        ("ddp", ["attach", "hook"]),
        pytest.param("fsdp", ["attach", "weights"], marks=needs_fsdp2),
        ("hsdp", ["attach", "local steps"]),
    ],
)
def test_no_adapter_keeps_a_hundredth_of_a_moved_model(wrapper, adapters):
    n = 4 if wrapper == "hsdp" else 2
    for shares in run_on_gpus(n, measure_kept_shares, wrapper=wrapper, adapters=adapters, environment=EAGER):
        assert max(shares.values()) <= 0.01, shares


def check_training(rank, n, wrapper):
    model = wrap_model(wrapper, build_model())
    train_with_moves(model, "attach", [make_batch(rank, step) for step in range(MOVES)])
    weights = gather_weights(model)
    assert_replicas_equal(weights)
    assert measure_error(weights, train_on_cpu(n, MOVES)) < TOLERANCES["sqrt8"]


@reuses_ranks
@pytest.mark.parametrize("wrapper", ["plain", pytest.param("fsdp", marks=needs_fsdp2), "hsdp"])
def test_a_moved_model_stays_synchronized(wrapper):
    run_on_gpus(4 if wrapper == "hsdp" else 2, check_training, wrapper=wrapper, environment=EAGER)


def train_stock_ddp(rank, n):
    model = wrap_model("ddp", build_model())
    train_with_moves(model, "stock", [make_batch(rank, step) for step in range(MOVES)])
    return gather_weights(model)


def test_torchs_own_ddp_stops_averaging_after_a_move_as_the_guide_says():
    assert not torch.equal(*run_on_gpus(2, train_stock_ddp))
