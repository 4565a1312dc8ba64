"""Tests `loss_scale=` on emulated GPUs: its cost in memory, launches and host syncs, and training with GradScaler."""

import math
import warnings

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.cuda.training import (
    assert_replicas_equal,
    build_model,
    build_sgd,
    compute_loss,
    gather_weights,
    make_batch,
    measure_error,
    wrap_model,
)
from tests.gpu.devices import needs_standins, reuses_ranks

LAYERS, FEATURES = 8, 40


def count_launches():
    """Return this process's launches and copies so far, or 0 without counters."""
    if not HAS_COUNTERS:
        return 0
    counters = read_counters()
    return counters["launches"] + counters["copies"]


def measure_step(wrapper, name, loss_scale, earlier_runs):
    """Return the second step's peak memory, in units of the gradient size, and its number of launches and copies."""
    allocated = torch.cuda.memory_allocated()
    torch.default_generator.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(FEATURES, FEATURES) for _ in range(LAYERS)))
    x = torch.zeros(1, FEATURES, device="cuda")
    gradient_bytes = sum(param.nbytes for param in model.parameters())
    model = wrap_model(wrapper, model)
    handle = pc.attach(name, model, replicas="trust", loss_scale=loss_scale)
    for _ in range(2):
        model.zero_grad()
        torch.cuda.reset_peak_memory_stats()
        before = count_launches()
        model(x).sum().backward()
        torch.cuda.synchronize()
    peak = torch.cuda.max_memory_allocated() - allocated
    launches = count_launches() - before
    assert not handle.metrics().get("skipped")
    earlier_runs.append((model, handle, x))  # or their memory could be freed during a later measurement
    return peak / gradient_bytes, launches


def measure_extra_costs(rank, n, wrapper, names):
    warnings.filterwarnings("ignore", ".*(replicas|weights|ranks)")  # the guard has no values to compare
    costs, runs = {}, []
    measure_step(wrapper, "dense", None, runs)  # it allocates cuBLAS's workspaces
    for name in names:
        peak, launches = measure_step(wrapper, name, None, runs)
        scaled_peak, scaled_launches = measure_step(wrapper, name, 1024.0, runs)
        costs[name] = scaled_peak - peak, scaled_launches - launches
    return costs


def assert_extra_costs(n, wrapper, max_launches, environment):
    for costs in run_on_gpus(n, measure_extra_costs, environment=environment, wrapper=wrapper, names=[*max_launches]):
        for name, (memory, launches) in costs.items():
            assert memory <= 0.05, (name, memory)
            assert launches <= max_launches[name], (name, launches)


@pytest.mark.parametrize(("wrapper", "n"), [("ddp", 2), ("plain", 2), ("fsdp", 2), ("hsdp", 4)])
def test_a_loss_scale_adds_no_copy_and_no_launch_per_parameter(wrapper, n):
    # An eager codec unscales the residual of each encoding, and low_rank runs between a division and a multiplication.
    # FSDP2 encodes each module once; elsewhere all 16 parameters share a bucket.
    stateful = {"int8": LAYERS, "topk": LAYERS} if wrapper == "fsdp" else {"int8": 1, "topk": 2, "low_rank": 2}
    assert_extra_costs(n, wrapper, {"dense": 0, "bf16": 0, "fp16": 0} | stateful, EAGER)


@pytest.mark.parametrize("wrapper", ["ddp", "plain"])
def test_a_loss_scale_adds_no_memory_or_launches_with_fused_kernels(wrapper):
    # The bucket needs its values, because error feedback skips a step whose stale memory reads as NaN.
    assert_extra_costs(2, wrapper, {"fp16": 0, "int8": 0}, None)


def take_step(model, optimizer, scaler, x):
    optimizer.zero_grad()
    scaler.scale(compute_loss(model, x)).backward()
    scaler.step(optimizer)
    scaler.update()


def count_host_waits(rank, n, wrapper):
    counts = {}
    for name in (None, "dense", "bf16", "sqrt8", "fp16", "int8"):
        model = wrap_model(wrapper, build_model())
        optimizer, scaler = torch.optim.SGD(model.parameters(), lr=0.1, fused=True), torch.amp.GradScaler()
        if name is not None:
            pc.attach(name, model, optimizer, loss_scale=scaler)
        x = make_batch(rank, 0).cuda()
        for _ in range(4):
            with findings.capture("host wait") as waits:
                take_step(model, optimizer, scaler, x)
        counts[name] = len(waits)
    stock = counts.pop(None)  # DDP waits for its timers
    return {name: count - stock for name, count in counts.items()}


@needs_standins("counts host waits")
@pytest.mark.parametrize("wrapper", ["ddp", "plain"])
def test_the_host_waits_for_the_scale_only_if_the_pipeline_needs_it(wrapper):
    expected = {"dense": 0, "bf16": 0, "sqrt8": 0, "fp16": 1, "int8": 2}  # error feedback also reads its NaN flag
    assert run_on_gpus(2, count_host_waits, environment=EAGER, wrapper=wrapper) == [expected] * 2


def train_with_scaler(rank, wrapper, name, *, is_scaled=True):
    """Train with a GradScaler, and return the final weights and loss scale.

    With `is_scaled`, the loss scale grows during the run, and the gradients of rank 1 overflow in one step.
    """
    model = wrap_model(wrapper, build_model())
    optimizer = build_sgd(model)
    scaler = torch.amp.GradScaler(init_scale=1024.0, growth_interval=2, enabled=is_scaled)
    handle = name and pc.attach(name, model, optimizer, loss_scale=scaler)
    for step in range(5) if is_scaled else (0, 1, 3, 4):
        x = make_batch(rank, step).cuda()
        take_step(model, optimizer, scaler, x * math.inf if (rank, step) == (1, 2) else x)
    if handle:
        handle.remove()
    return gather_weights(model), scaler.get_scale()


def check_training(rank, n, wrapper, tolerances):
    expected, expected_scale = train_with_scaler(rank, "ddp", None)
    for name, tolerance in tolerances.items():
        weights, scale = train_with_scaler(rank, wrapper, name)
        assert_replicas_equal(weights)
        assert scale == expected_scale == 2048
        assert measure_error(weights, expected) < tolerance, name
        if name != "fp16":  # which rounds small values better under a scale
            assert torch.equal(weights, train_with_scaler(rank, wrapper, name, is_scaled=False)[0]), name


@reuses_ranks
@pytest.mark.parametrize(
    ("wrapper", "tolerances", "environment"),
    [
        ("ddp", {"int8": 1e-2, "sqrt8": 1e-2}, None),
        ("ddp", {"dense": 1e-5, "fp16": 1e-3, "low_rank": 1.0}, EAGER),
        ("fsdp", {"fp16": 1e-3, "int8": 1e-2, "sqrt8": 1e-2}, EAGER),
    ],
    ids=["ddp, fused", "ddp", "fsdp"],
)
def test_a_grad_scaler_trains_as_under_plain_ddp(wrapper, tolerances, environment):
    run_on_gpus(2, check_training, environment=environment, wrapper=wrapper, tolerances=tolerances)
