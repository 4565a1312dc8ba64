"""Tests that each optimizer gets its own saved state when a parameter-averaging run with several optimizers resumes."""

import copy
from contextlib import nullcontext

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate

import ptcollect as pc
from ptcollect.adapters.parameters.checkpoint import load_optimizer, save_optimizer
from tests.adapters.replicas import Reference, assert_close, build_model, load, train
from tests.support.ranks import on_ranks


def build_initialized(model):
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    model.zero_grad()
    get_optimizer_state_dict(model, optimizer)  # creates its state
    return optimizer


PHASES = {
    "initialized": (build_initialized, build_initialized),
    "momentum": (
        lambda model: torch.optim.SGD(model.parameters(), 0.1, momentum=0.9),
        lambda model: torch.optim.SGD(model.parameters(), 0.1, momentum=0.9),
    ),
    "stateless": (
        lambda model: torch.optim.SGD(model.parameters(), 0.1),
        lambda model: torch.optim.SGD(model.parameters(), 0.02),
    ),
    "other class": (
        lambda model: torch.optim.Adam(model.parameters(), 0.01),
        lambda model: torch.optim.AdamW(model.parameters(), 0.01),
    ),
}


def start(build_optimizer):
    optimizer = build_optimizer(model := build_model())
    return model, optimizer, pc.attach("chain(local_sgd(2), average())", model, optimizer)


def save_between_phases(builders):
    """Return the state dicts of both optimizers and of the handle."""
    model, first, handle = start(builders[0])
    train(model, first, range(2))
    second = builders[1](model)
    saved = copy.deepcopy([first.state_dict(), second.state_dict(), handle.state_dict(gather=False)])
    handle.remove()
    return saved


@on_ranks(2, kind=tuple(PHASES))
def test_resumed_optimizer_is_matched_to_a_saved_optimizer_by_its_loaded_state_dict(rank, n, kind):
    saved = save_between_phases(PHASES[kind])
    for phase, build in enumerate(PHASES[kind]):
        reference = Reference(n, 2, build_optimizer=PHASES[kind][0]).train(range(2))
        if phase:
            reference.optimizers = list(map(build, reference.models))
        model, optimizer, handle = start(build)
        is_ambiguous = phase and kind != "other class"
        with pytest.warns(RuntimeWarning, match="loaded without moments") if is_ambiguous else nullcontext():
            load([saved[phase], saved[2]], optimizer, handle)
        train(model, optimizer, range(2, 4))
        assert_close(model, reference.train(range(2, 4)).models[rank])


@on_ranks(2, kind=("momentum", "initialized"))
def test_loading_warns_if_two_saved_optimizers_fit_the_resumed_one(rank, n, kind):
    saved, build = save_between_phases(PHASES[kind]), PHASES[kind][0]
    model, optimizer, handle = start(build)
    with pytest.warns(RuntimeWarning, match="gets the state of the previous one"):
        handle.load_state_dict(saved[2])
    train(model, optimizer, range(2, 4))
    assert_close(model, Reference(n, 2, build_optimizer=build).train(range(4)).models[rank])


@on_ranks(2, kind=("momentum", "stateless"))
def test_loading_warns_if_a_new_optimizer_could_be_mistaken_for_a_saved_one_that_never_stepped(rank, n, kind):
    """Loading warns if a new optimizer's empty state matches that of an unused optimizer in the checkpoint.

    This happens with accelerate, whose ``prepare`` reloads a new optimizer's own state dict. That call looks the same
    as restoring the unused optimizer.
    """
    build = PHASES[kind][0]
    model, first, handle = start(build)
    spare = build(model)
    train(model, first, range(2))
    first.param_groups[0]["lr"] = spare.param_groups[0]["lr"] / 2
    saved = copy.deepcopy([first.state_dict(), handle.state_dict(gather=False)])
    handle.remove()
    _, optimizer, handle = start(build)
    with pytest.warns(RuntimeWarning, match="loaded without moments"):
        load([optimizer.state_dict(), saved[1]], optimizer, handle)
    load(saved, optimizer, handle)  # as the warning advises
    assert optimizer.param_groups[0]["lr"] == 0.05


@on_ranks(2, option=("lr", "weight_decay"))
def test_a_replacement_optimizer_with_copied_moments_resumes_with_its_own_options(rank, n, option):
    build = PHASES["momentum"][0]
    model, first, handle = start(build)
    train(model, first, range(2))
    second = build(model)
    second.load_state_dict(first.state_dict())
    second.param_groups[0][option] = 0.02
    saved = copy.deepcopy([second.state_dict(), handle.state_dict(gather=False)])
    handle.remove()
    reference = Reference(n, 2, build_optimizer=build).train(range(2))
    for each in reference.optimizers:
        each.param_groups[0][option] = 0.02

    model, optimizer, handle = start(build)
    load(saved, optimizer, handle)
    train(model, optimizer, range(2, 4))
    assert_close(model, reference.train(range(2, 4)).models[rank])


class Quantized(torch.Tensor):
    """A tensor subclass that imitates torchao's quantized optimizer state.

    It does not support ``clone``, and the result of ``to(copy=True)`` shares the original's underlying data.
    """

    def __new__(cls, codes):
        self = torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
        self.codes = codes
        return self

    def __tensor_flatten__(self):
        return ["codes"], None

    @staticmethod
    def __tensor_unflatten__(inner, *_):
        return Quantized(inner["codes"])

    @classmethod
    def __torch_dispatch__(cls, function, types, args, kwargs=None):
        if function.overloadpacket.__name__ not in ("detach", "view", "_to_copy"):
            raise NotImplementedError(function)
        return Quantized(args[0].codes)


@on_ranks(2, is_sharded=(False, True))
def test_state_of_a_tensor_subclass_is_copied(rank, n, is_sharded):
    def distribute(x):
        return DTensor.from_local(x, init_device_mesh("cpu", (n,)), [Replicate()]) if is_sharded else x

    param, codes = torch.nn.Parameter(distribute(torch.zeros(2))), torch.tensor([rank, 7], dtype=torch.uint8)
    saved, resumed = torch.optim.SGD([param]), torch.optim.SGD([param])
    saved.state[param]["average"] = distribute(Quantized(codes))
    load_optimizer(resumed, save_optimizer(saved, {"w": param}))
    codes.zero_()
    entry = resumed.state[param]["average"]
    assert (entry.to_local() if is_sharded else entry).codes.tolist() == [rank, 7]
