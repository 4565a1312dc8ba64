"""Tests that the models of finished trials are freed without ``remove()``, and of what that costs."""

import copy
import gc
import os
import pickle
import weakref
from contextlib import nullcontext, suppress
from unittest import mock

import cloudpickle
import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.adapters.lifetimes import earlier_models
from tests.support.garbage import count_collections
from tests.support.ranks import on_ranks

TRIALS = 3
DILOCO = "recipes.diloco(2)"
STATEFUL = "int8"
PIPELINES = {"stateless": "sqrt8", "stateful": STATEFUL, "no optimizer": STATEFUL, "diloco": DILOCO}
PIPELINES["local sgd"] = pc.chain(pc.local_sgd(2), pc.ring_reduce())


def build(mesh=None, wrapper="plain"):
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
    if mesh is not None:
        fully_shard(model, mesh=mesh)
    model = DistributedDataParallel(model) if wrapper.startswith("ddp") else model
    return model, torch.optim.AdamW(model.parameters())


def train(model, optimizer, rank, steps=3):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.full((2, 8), 1.0 + rank)).square().mean().backward()
        optimizer.step()


def watch(model, optimizer, handle):
    """Return weak references to a trial's objects, and to the memory of its tensors."""
    params = list(model.parameters())
    moments = [state["exp_avg"] for state in optimizer.state.values()]
    tensors = [*params, *moments, *(param.grad for param in params if param.grad is not None)]
    storages = [getattr(each, "_local_tensor", each).untyped_storage() for each in tensors]
    return [weakref.ref(each) for each in (*model.modules(), optimizer, handle, *storages)]


def list_alive(references):
    return [type(each()).__name__ for each in references if each() is not None]


def assert_trials_are_freed(rank, wrapper, kind, mesh=None, **options):
    earlier = []

    def run_trial():
        model, optimizer = build(mesh, wrapper)
        handle = pc.attach(PIPELINES[kind], model, None if kind == "no optimizer" else optimizer, **options)
        assert list_alive(earlier) == []
        train(model, optimizer, rank, 4)
        earlier.extend(watch(model, optimizer, handle))

    with count_collections():
        for _ in range(TRIALS):
            run_trial()


@on_ranks(2, wrapper=("plain", "ddp", "fsdp"), kind=tuple(PIPELINES))
def test_no_earlier_trial_is_alive_after_attach(rank, n, wrapper, kind):
    shape = (n, 1) if kind in ("diloco", "local sgd") else (n,)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])
    assert_trials_are_freed(rank, wrapper, kind, mesh if wrapper == "fsdp" else None)


@on_ranks(4, wrapper=("hsdp", "ddp on nodes"), kind=("stateful", "no optimizer", "diloco"))
def test_no_earlier_trial_is_alive_on_two_levels(rank, n, wrapper, kind):
    if wrapper == "hsdp":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicas", "shards"))
        assert_trials_are_freed(rank, wrapper, kind, mesh)
    else:
        with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2)):
            assert_trials_are_freed(rank, wrapper, kind, group="nodes")


@on_ranks(2, wrapper=("plain", "ddp"), kind=("stateful", "diloco"))
def test_a_loop_that_keeps_its_handle_frees_the_previous_trial_in_the_first_backward_pass(rank, n, wrapper, kind):
    earlier = []
    with count_collections() as collections:
        for _ in range(TRIALS):
            model, optimizer = build(None, wrapper)
            handle = pc.attach(PIPELINES[kind], model, optimizer)
            model(torch.full((2, 8), 1.0 + rank)).sum().backward()
            assert list_alive(earlier) == []
            collections.clear()
            optimizer.step()
            train(model, optimizer, rank)
            assert not collections
            earlier += watch(model, optimizer, handle)


@on_ranks(2)
def test_trials_that_fail_in_their_first_forward_pass_are_freed_beside_a_lasting_model(rank, n):
    earlier = []

    def run_trial():
        model, optimizer = build()
        handles = [pc.attach(STATEFUL, layer) for layer in model]
        assert list_alive(earlier) == []
        earlier.extend(watch(model, optimizer, handles[0]))
        with suppress(RuntimeError):
            model(torch.ones(2, 7))

    with count_collections():
        pc.attach(STATEFUL, lasting := nn.Linear(2, 2))
        for _ in range(TRIALS):
            run_trial()
        del lasting


@on_ranks(2)
def test_many_submodules_share_two_collections_and_stay_attached_without_their_handles(rank, n):
    model = nn.ModuleList(nn.Linear(1, 1, bias=False) for _ in range(8))
    with count_collections() as collections:
        for layer in model:
            pc.attach("ring_reduce()", layer)
        assert len(collections) == 1
        for _ in range(2):
            model.zero_grad()
            sum(layer(torch.tensor([1.0 + rank])) for layer in model).backward()
        assert len(collections) == 2
    assert [layer.weight.grad.item() for layer in model] == [1.5] * 8


@on_ranks(2, wrapper=("plain", "ddp"), exported=("attached model", "copy after remove"))
def test_a_model_under_local_steps_exports_with_cloudpickle(rank, n, wrapper, exported):
    model, optimizer = build(None, wrapper)
    handle = pc.attach(DILOCO, model, optimizer)
    train(model, optimizer, rank)
    handle.finish()
    module = getattr(model, "module", model)
    if exported == "copy after remove":
        module = copy.deepcopy(module)
        handle.remove()
    data = cloudpickle.dumps(module)
    assert b"ptcollect." not in data
    loaded, inputs = pickle.loads(data), torch.arange(8.0)
    loaded.load_state_dict(loaded.state_dict())
    assert loaded.state_dict().keys() == module.state_dict().keys()
    assert torch.equal(loaded(inputs), module(inputs))


@on_ranks(2, pipeline=("sqrt8", STATEFUL))
def test_no_earlier_trial_is_alive_after_overlap(rank, n, pipeline):
    earlier = []

    def run_trial():
        model, optimizer = build()
        handle = pc.overlap(pipeline, model, replicas="broadcast")
        assert list_alive(earlier) == []
        for _ in range(3):
            with handle:
                model(torch.full((2, 8), 1.0 + rank)).sum().backward()
            optimizer.step()
        earlier.extend(watch(model, optimizer, handle))

    with count_collections():
        for _ in range(TRIALS):
            run_trial()


@on_ranks(2)
def test_models_that_take_turns_cost_no_further_collections(rank, n):
    trials = [build(), build()]
    with count_collections() as collections:
        for turn in range(6):
            if turn == 2:
                collections.clear()
            handle = pc.attach("sqrt8", *trials[turn % 2])
            train(*trials[turn % 2], rank, steps=1)
            handle.remove()
    assert collections == []


@on_ranks(2)
def test_short_rounds_that_remove_their_small_models_cost_no_collection(rank, n):
    earlier_models._models.clear()  # other tests on these ranks may have left a model attached
    with count_collections() as collections:
        for _ in range(TRIALS):
            model, optimizer = build()
            handle = pc.attach("sqrt8", model, optimizer)
            train(model, optimizer, rank, steps=1)
            handle.remove()
    assert collections == []


@on_ranks(2)
def test_remove_accepts_a_lazy_module_that_was_added_after_attach(rank, n):
    model, optimizer = build()
    handle = pc.attach("sqrt8", model, optimizer)
    train(model, optimizer, rank, steps=1)
    model.add_module("head", nn.LazyLinear(2))
    handle.remove()
    assert model not in earlier_models._models.values()


def nest_in_containers(params):
    return nn.ModuleList([nn.ParameterDict({"x": params[0]})])


@on_ranks(2, container=(nn.ParameterList, nest_in_containers))
def test_our_collections_spare_a_temporary_container_of_the_same_trial(rank, n, container):
    with count_collections() as collections:
        param, (model, optimizer) = nn.Parameter(torch.zeros(3)), build()
        pc.attach("dense", container([param]))
        pc.attach("sqrt8", model, optimizer)
        train(model, optimizer, rank)
        (param * (1.0 + rank)).sum().backward()
        assert len(collections) == 2
    assert param.grad.tolist() == [1.5] * 3


@on_ranks(2)
def test_trials_on_containers_are_freed_although_they_keep_their_loss(rank, n):
    class Trial:
        def __init__(self):
            self.params = nn.ParameterDict({"x": torch.zeros(3)})
            pc.attach("dense", self.params, weight=lambda: len(self.params))
            self.loss = self.params["x"].sum()
            self.loss.backward()

    with count_collections():
        trials = [weakref.ref(Trial()) for _ in range(TRIALS)]
        assert list_alive(trials[:-1]) == []


@on_ranks(2, has_trained=(False, True))
def test_a_part_of_a_dropped_container_can_be_attached_again(rank, n, has_trained):
    with count_collections():
        params = [nn.Parameter(torch.zeros(3)) for _ in range(2)]
        pc.attach("dense", nn.ParameterList(params))
        if has_trained:
            sum(params).sum().backward()
        handle, params[0].grad = pc.attach("dense", nn.ParameterList(params[:1])), None
        (params[0] * (1.0 + rank)).sum().backward()
        handle.remove()
    assert params[0].grad.tolist() == [1.5] * 3


@on_ranks(2, kind=("stateless", "diloco"), is_removed=(False, True))
def test_parameters_that_outlive_their_module_raise_unless_it_was_removed(rank, n, kind, is_removed):
    with count_collections():
        model, optimizer = build()
        params, handle = dict(model.named_parameters()), pc.attach(PIPELINES[kind], model, optimizer)
        if is_removed:
            handle.remove()
        del model, handle, optimizer
        gc.collect()
    template = build()[0]
    torch.func.functional_call(template, params, torch.ones(8)).sum().mul(1 + rank).backward()
    assert params["1.bias"].grad.tolist() == [1.0 + rank] * 8
    with nullcontext() if is_removed else pytest.raises(pc.TreeMismatchError, match="its module was garbage collected"):
        torch.optim.SGD(params.values(), lr=0.1).step()


@on_ranks(2)
def test_a_model_without_forward_that_keeps_an_activation_is_freed(rank, n):
    model = nn.Module()
    model.layer = nn.Linear(2, 2)
    handle = weakref.ref(pc.attach("sqrt8", model))
    model.activation = model.layer(torch.ones(2))
    del model
    gc.collect()
    assert handle() is None
