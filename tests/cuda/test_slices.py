"""Tests DiLoCo between two nodes of two GPUs, where each GPU stores half of its node's DiLoCo state."""

import gc
import warnings
from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn

import ptcollect as pc
from ptcollect.adapters.parameters import slices
from ptcollect.reducers import replicas
from tests.adapters.replicas import build_diloco
from tests.adapters.sliced import pretend_large
from tests.cuda.peak_memory import WITHOUT_LARGE_VALUES, finish_step
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.training import (
    STEPS,
    build_sgd,
    measure_error,
    train_diloco_on_cpu,
    train_new_model,
    wrap_model,
)

LAYERS = 20  # of 1 MiB each


def ignore_values(leaf):
    """Return a constant in place of the replica checksum, because the emulated GPUs do not compute large tensors."""
    return bytes(16)


def start_training():
    """Return a model under DDP, its optimizer and a function that takes a step."""
    with torch.device("cuda"):
        layers = nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(LAYERS)))
        model, x = wrap_model("ddp", layers), torch.zeros(1, 512)
    optimizer = build_sgd(model)

    def take_step():
        optimizer.zero_grad()
        model(x).sum().backward()
        optimizer.step()
        finish_step(model.process_group)  # after `attach`, that of the node

    finish_step()
    return model, optimizer, take_step


def measure(function):
    """Call `function`; return its result, and the peak and final GPU memory as multiples of the model size."""
    torch.cuda.reset_peak_memory_stats()
    result = function()
    torch.cuda.synchronize()
    return result, torch.tensor([torch.cuda.max_memory_allocated(), torch.cuda.memory_allocated()]) / (LAYERS << 20)


@pretend_large
@mock.patch.object(slices, "_BUCKET_BYTES", 1 << 20)  # as small beside this model as beside a real one
@mock.patch.object(replicas, "_digest", ignore_values)
def measure_phases(rank, n):
    """Return the peak and final memory of each training phase, in model sizes, minus those of a stock DDP step."""
    warnings.filterwarnings("ignore", ".*(replicas|weights|ranks)")  # the guard has no values to compare
    _, stock = [measure(take_step) for take_step in [start_training()[2]] * 3][-1]
    gc.collect()
    model, optimizer, take_step = start_training()
    phases, attach = {}, partial(pc.attach, pc.recipes.diloco(1), model, optimizer, group="nodes", replicas="trust")
    handle, phases["attach"] = measure(attach)
    _, phases["first round"] = measure(take_step)
    take_step()  # DDP rebuilds its buckets
    _, phases["round"] = measure(take_step)
    saved, phases["save"] = measure(handle.state_dict)
    _, phases["load"] = measure(lambda: handle.load_state_dict(saved))
    return {name: (each - stock).tolist() for name, each in phases.items()}


def test_each_of_a_nodes_two_ranks_holds_half_of_the_diloco_state():
    """Check each rank's extra GPU memory when the two ranks of a node split the DiLoCo state.

    The full state (global parameters and momentum) is twice the model size, so each rank keeps one model size. An outer
    step peaks at 2.5 model sizes: the rank's old state, its new state, and half of the weights.
    """
    limits = {"attach": 0, "first round": 2.5, "round": 2.5, "save": 1, "load": 2}  # `attach` precedes the gradients
    for phases in run_on_gpus(4, measure_phases, nodes=2, environment=WITHOUT_LARGE_VALUES):
        assert {name: peak for name, (peak, _) in phases.items() if peak > limits[name] + 0.2} == {}, phases
        assert phases["round"][1] == pytest.approx(1, abs=0.02)


@pretend_large
def check_weights(rank, n, offload):
    weights = train_new_model("ddp", build_diloco(2), group="nodes", offload=offload)
    assert measure_error(weights, train_diloco_on_cpu([[0, 1], [2, 3]], STEPS)) < 1e-5


@pytest.mark.parametrize("offload", [False, True])
def test_sliced_diloco_matches_the_float64_reference(offload):
    run_on_gpus(4, check_weights, nodes=2, environment=EAGER, offload=offload)
