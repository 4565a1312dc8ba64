"""Tests that `attach` treats torch's composable ``replicate()`` as DDP, before and after its first forward pass."""

import copy
import os
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.adapters.plain.overlap import Overlap
from tests.adapters.replicas import (
    MEAN,
    OUTER_LR,
    Reference,
    assert_close,
    build_diloco,
    build_model,
    build_sgd,
    compute_loss,
    flatten,
    train,
)
from tests.adapters.test_fsdp_steps import compute_gradients, run_backward
from tests.support.ranks import on_ranks

SUM = pc.ring_reduce(op="sum")  # differs from DDP's mean, and shows a pipeline that runs after it


def count_collectives():
    return dist.group.WORLD._get_sequence_number_for_group()


@on_ranks(2, has_run=(False, True))
def test_a_gradient_pipeline_replaces_the_all_reduce(rank, n, has_run):
    model = replicate(build_model())
    if has_run:
        run_backward(model)
    handle = pc.attach(SUM, model)
    for step in range(3):
        before = count_collectives()
        assert_close(run_backward(model, step), [compute_gradients(n, [step]).sum(0)])
    assert count_collectives() == before
    with handle.no_sync():
        assert_close(run_backward(model, 1), [compute_gradients(n, [1])[rank]])
    model.set_requires_gradient_sync(False)
    compute_loss(model, 2, rank).backward()
    model.set_requires_gradient_sync(True)
    compute_loss(model, 3, rank).backward()
    assert_close([param.grad for param in model.parameters()], [compute_gradients(n, [1, 2, 3]).sum(0)])
    handle.remove()
    assert_close(run_backward(model), [compute_gradients(n).mean(0)])


@on_ranks(2, has_run=(False, True), static_graph=(False, True))
def test_a_parameter_pipeline_switches_the_all_reduce_off(rank, n, has_run, static_graph):
    model = replicate(build_model(), static_graph=static_graph)
    if has_run:
        run_backward(model)
    optimizer = build_sgd(model)
    handle, reference = pc.attach(build_diloco(2), model, optimizer), Reference(n, 2, OUTER_LR)
    model.set_requires_gradient_sync(True)  # as a trainer does before the last microbatch
    train(model, optimizer, range(3))
    assert_close(model, reference.train(range(3)).models[rank])
    handle.finish()
    handle.remove()
    train(model, optimizer, range(3, 6))
    reference.run_round().every = 1
    reference.outer_lr = 1.0
    assert_close(model, reference.train(range(3, 6)).models[rank])


def take_node_step(model, optimizer, step, node):
    optimizer.zero_grad()
    sum(compute_loss(model, step, 2 * node + index) / 2 for index in range(2)).backward()
    optimizer.step()


@on_ranks(4)
def test_replicate_supports_gradient_and_parameter_pipelines_between_nodes(rank, n):
    model = replicate(build_model())
    optimizer = build_sgd(model)
    with mock.patch.dict(os.environ, GROUP_RANK=str(rank // 2)):
        handle = pc.attach(SUM, model, group="nodes")
        assert_close(run_backward(model), [2 * compute_gradients(n).mean(0)])
        handle.remove()
        assert_close(run_backward(model), [compute_gradients(n).mean(0)])
        pc.attach(build_diloco(2), model, optimizer, group="nodes")
    train(model, optimizer, range(3))
    assert_close(model, Reference(2, 2, OUTER_LR).train(range(3), take_node_step).models[rank // 2])


@on_ranks(2)
def test_ignored_modules_stay_local(rank, n):
    model, rows = build_model(), compute_gradients(n)
    size = len(flatten(model[4]))
    replicate(model, ignored_modules=[model[4]])
    handle = pc.attach(SUM, model)
    assert_close(run_backward(model), [rows.sum(0)[:-size], rows[rank, -size:]])
    handle.remove()
    optimizer, reference = build_sgd(model), Reference(n, 2).train([0])
    pc.attach(build_diloco(1, outer_lr=1.0), model, optimizer)
    train(model, optimizer, [0])
    assert_close(model[4], reference.models[rank][4])
    assert_close(model[0], reference.run_round().models[rank][0])


@on_ranks(2)
def test_state_keys_are_relative_to_the_attached_module(rank, n):
    plain, model = (nn.ModuleDict({"net": wrap(build_model())}) for wrap in (lambda x: x, replicate))
    first, second = pc.attach("topk", plain), pc.attach("topk", model)
    run_backward(plain["net"])
    second.load_state_dict(copy.deepcopy(first.state_dict(gather=False)))
    assert_close(run_backward(model["net"], 1), run_backward(plain["net"], 1), atol=0)


@on_ranks(2, wrapper=("replicate", "ddp"), views=(False, True))
def test_ddp_added_after_attach_reduces_before_the_pipeline_and_warns(rank, n, wrapper, views):
    model = build_model()
    pc.attach(SUM, model)
    model = (replicate if wrapper == "replicate" else DistributedDataParallel)(model, gradient_as_bucket_view=views)
    mean, start = compute_gradients(n).mean(0), Overlap._start

    def start_after_ddp(handle, *args):
        assert_close([param.grad for param in model.parameters()], [mean])
        return start(handle, *args)

    with mock.patch.object(Overlap, "_start", start_after_ddp), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(3):
            assert_close(run_backward(model), [n * mean])
    assert "sent twice" in str(caught[0].message)


@on_ranks(2)
def test_attach_rejects_an_existing_comm_hook_and_meta_tensors(rank, n):
    model = replicate(build_model())
    model.register_comm_hook(None, allreduce_hook)
    with pytest.raises(pc.PipelineError, match="has a communication hook already"):
        pc.attach(MEAN, model)
    model = replicate(build_model().to("meta"))
    with pytest.raises(pc.PipelineError, match=r"got meta tensors; attach after model.to_empty"):
        pc.attach(MEAN, model)
    model.to_empty(device="cpu").load_state_dict(build_model().state_dict())
    pc.attach(SUM, model)
    assert_close(run_backward(model), [compute_gradients(n).sum(0)])


@on_ranks(2)
def test_attach_supports_a_compiled_replicate_model(rank, n):
    model = torch.compile(replicate(build_model()), backend="eager")
    optimizer = build_sgd(model)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The .grad attribute")  # dynamo reads it in the hooks of replicate()
        handle = pc.attach(SUM, model)
        assert_close(run_backward(model), [compute_gradients(n).sum(0)])
        handle.remove()
        pc.attach(build_diloco(2), model, optimizer)
        train(model, optimizer, range(3))
    assert_close(model, Reference(n, 2, OUTER_LR).train(range(3)).models[rank])


@on_ranks(2, change=("cast", "freeze"))
def test_casting_or_freezing_between_attach_and_the_first_forward_raises(rank, n, change):
    model = replicate(build_model())
    pc.attach("dense", model)
    if change == "cast":
        model.double()
    else:
        model[0].requires_grad_(False)
    with pytest.raises(pc.PipelineError, match="cast, move and freeze the model before attach"):
        compute_loss(model, 0, rank)
