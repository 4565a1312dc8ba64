"""Tests that pipelines replace FSDP's all-reduce in models built with standard HSDP or ``replicate_with_fsdp``."""

import os
from contextlib import contextmanager
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed._composable.replicate_with_fsdp import replicate as replicate_with_fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard

import ptcollect as pc
from tests.adapters.replicas import (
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
from tests.adapters.test_fsdp_steps import BEFORE, INT8, RING, build_mesh, compute_gradients, run_backward, shard
from tests.support.ranks import in_turn, on_ranks

CLIP_FIRST = pc.chain(pc.clip_by_value(BEFORE), RING)  # the result shows what was averaged before the pipeline


def build(layout, root=True, **options):
    """Return a model distributed over four ranks. Without `root`, FSDP does not manage its last layer."""
    if layout != "replicate":
        return shard(build_mesh(*layout), root=root, **options)
    model, mesh = build_model(), init_device_mesh("cpu", (4,), mesh_dim_names=("replicate",))
    for module in [model[0], model[2]] + [model] * root:
        replicate_with_fsdp(module, mesh=mesh, **options)
    return model


def attach(pipeline, model, *args, **options):
    with mock.patch.dict(os.environ, GROUP_RANK=str(dist.get_rank() // 2)):
        return pc.attach(pipeline, model, *args, **options)


def clip_parts(rows, size):
    """Return the expected result of `CLIP_FIRST`: average each group of `size` ranks, clip, and average the groups."""
    return rows.view(-1, size, rows.shape[1]).mean(1).clamp(-BEFORE, BEFORE).mean(0)


@contextmanager
def forbid_all_reduce(size):
    """Assert that every all-reduce in the block stays within one group of `size` consecutive ranks."""
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce:
        yield
    for call in all_reduce.call_args_list:
        assert len({rank // size for rank in dist.get_process_group_ranks(call.kwargs["group"])}) == 1


# The layout, the group, and the number of ranks that FSDP still averages.
CASES = {
    "hsdp": ((2, 2), None, 2),
    "hsdp_nodes": ((2, 2), "nodes", 2),
    "one_shard": ((4, 1), None, 1),
    "two_replicas_per_node": ((4, 1), "nodes", 2),
    "replicate": ("replicate", None, 1),
    "replicate_nodes": ("replicate", "nodes", 2),
}


@on_ranks(4, case=CASES)
def test_a_gradient_pipeline_replaces_the_all_reduce(rank, n, case):
    layout, group, size = CASES[case]
    for root in (True, False):
        model, rows = build(layout, root), compute_gradients(n)
        handle = attach(CLIP_FIRST, model, group=group)
        with forbid_all_reduce(size):
            assert_close(run_backward(model), [clip_parts(rows, size)])
        for set_flag in ("set_requires_gradient_sync", "set_requires_all_reduce"):
            modules = [model] if root else [model[0], model[2]]
            for module in modules:
                getattr(module, set_flag)(False)
            sent = handle.metrics()["bytes"]
            run_backward(model, 1)
            assert handle.metrics()["bytes"] == sent
            for module in modules:
                getattr(module, set_flag)(True)
            compute_loss(model, 2, rank).backward()
            assert_close([p.grad for p in model.parameters()], [clip_parts(compute_gradients(n, [1, 2]), size)])
        handle.remove()
        assert_close(run_backward(model)[:4], [rows.mean(0)[: len(flatten(build_model()[:4]))]])


@on_ranks(4, case=CASES, root=in_turn([True, False]))
def test_a_parameter_pipeline_switches_the_all_reduce_off(rank, n, case, root):
    layout, group, size = CASES[case]

    def take_step(model, optimizer, step, part):
        optimizer.zero_grad()
        sum(compute_loss(model, step, size * part + index) / size for index in range(size)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5 if root else 1e9)
        optimizer.step()

    model = build(layout, root)
    optimizer = build_sgd(model)
    handle = attach(build_diloco(2), model, optimizer, group=group)
    with forbid_all_reduce(size):
        for step in range(5):
            run_backward(model, step)
            if root:  # torch cannot clip a mix of plain tensors and DTensors
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
    reference = Reference(n // size, 2, OUTER_LR).train(range(5), take_step)
    assert_close(model, reference.models[rank // size])
    handle.finish()
    handle.remove()
    final = reference.run_round().models[0]
    assert_close(model, final)
    loss = sum(compute_loss(final, 0, each) / n for each in range(n))
    assert_close(run_backward(model)[:4], torch.autograd.grad(loss, list(final.parameters()))[:4])


@on_ranks(4, layout=((2, 2), (4, 1)), group=in_turn([None, "nodes"]))
def test_custom_gradient_divide_factor_is_respected(rank, n, layout, group):
    stock, model = build(layout), build(layout)
    attach(pc.chain(RING, pc.scale(2.0)), model, group=group)
    for module in (stock, stock[0], stock[2], model, model[0], model[2]):
        module.set_gradient_divide_factor(1.0)  # torchtitan divides the loss instead
        module.set_force_sum_reduction_for_comms(True)  # gloo has no scaled sum
    assert_close(run_backward(model), [2 * flatten(run_backward(stock))])
    assert_close(run_backward(model), [2 * compute_gradients(n).sum(0)])


@on_ranks(4, reduce_dtype=(torch.float32, torch.bfloat16, torch.float16))
def test_mixed_precision_gradients_match_stock_hsdp(rank, n, reduce_dtype):
    policy = MixedPrecisionPolicy(torch.bfloat16, reduce_dtype)
    stock, dense, lossy = (build((2, 2), mp_policy=policy) for _ in range(3))
    attach("dense", dense)
    attach("int8", lossy)
    for step in range(2):  # the gradients add up
        for model in (stock, dense, lossy):
            compute_loss(model, step, rank).backward()
    expected, exact, rounded = ([param.grad for param in model.parameters()] for model in (stock, dense, lossy))
    assert_close(exact, expected, atol=0)
    assert_close(rounded, expected, atol=0.02)


@on_ranks(4)
def test_group_argument_selects_synchronization_between_shards_or_replicas(rank, n):
    mesh, rows = build_mesh(2, 2), compute_gradients(n)
    model = shard(mesh)
    for install, size in (
        (lambda: pc.attach(CLIP_FIRST, model, group="shards"), 1),
        (lambda: pc.sync_fsdp(CLIP_FIRST, model), 1),
        (lambda: pc.attach(CLIP_FIRST, model, group=mesh["replicate"]), 2),
        (lambda: pc.sync_fsdp(CLIP_FIRST, model, mesh["replicate"]), 2),
    ):
        handle = install()
        assert_close(run_backward(model), [clip_parts(rows, size)])
        handle.remove()
    pc.attach(pc.recipes.qgz(), model)  # its levels are among the shards
    assert_close(run_backward(model), [rows.mean(0)], atol=0.2)


@on_ranks(4)
def test_second_pipeline_can_synchronize_between_hsdp_meshes(rank, n):
    mesh = init_device_mesh("cpu", (2, 2, 1), mesh_dim_names=("site", "replicate", "shard"))
    model = shard(mesh["replicate", "shard"])
    pc.attach(CLIP_FIRST, model)
    pc.attach(pc.ring_reduce(op="sum"), model, group=mesh["site"])
    assert_close(run_backward(model), [2 * clip_parts(compute_gradients(n), 1)])


@on_ranks(4)
def test_ignored_dtensors_stay_local(rank, n):
    """The gradient of a DTensor in FSDP's ``ignored_params`` is not averaged.

    Such a parameter may be a mixture-of-experts weight that differs between the replicas.
    """
    mesh, model = build_mesh(2, 2), build_model()
    model.expert = torch.nn.Parameter(DTensor.from_local(torch.tensor([float(rank)]), mesh["replicate"], [Shard(0)]))
    pc.attach(CLIP_FIRST, fully_shard(model, mesh=mesh, ignored_params={model.expert}))
    (compute_loss(model, 0, rank) + rank * model.expert.to_local().sum()).backward()
    expert, *others = (param.grad for param in model.parameters())
    assert expert.to_local().item() == rank
    assert_close(others, [clip_parts(compute_gradients(n), 2)])


@on_ranks(4)
def test_weight_compression_works_with_a_gradient_pipeline_between_replicas(rank, n):
    model, rounded = build((2, 2)), build((2, 2))
    for param in rounded.parameters():
        param.detach().copy_(param.detach().bfloat16())
    attach(CLIP_FIRST, rounded)
    attach(CLIP_FIRST, model, weights="bf16")
    assert_close(run_backward(model), run_backward(rounded), atol=0)


@on_ranks(4)
def test_adding_diloco_to_a_gradient_pipeline_keeps_gradients_within_each_replica(rank, n):
    model = build((2, 2), root=False)
    optimizer = build_sgd(model)
    attach("dense", model)
    attach(build_diloco(9), model, optimizer)
    assert_close(run_backward(model), [compute_gradients(n).view(2, 2, -1).mean(1)[rank // 2]])
    train(model, optimizer, range(4))  # the guard stays quiet


@on_ranks(4)
def test_attach_supports_a_model_on_the_meta_device(rank, n):
    mesh = build_mesh(2, 2)
    model, twin = fully_shard(build_model().to("meta"), mesh=mesh), shard(mesh, ())
    attach(INT8, model)
    attach(INT8, twin)
    model.to_empty(device="cpu").load_state_dict(twin.state_dict())
    for step in range(2):
        assert_close(run_backward(model, step), run_backward(twin, step), atol=0)


@on_ranks(4)
def test_invalid_groups_duplicate_pipelines_and_missing_gradients_raise(rank, n):
    mesh = build_mesh(2, 2)
    model = shard(mesh)
    optimizer = build_sgd(model)
    with pytest.raises(TypeError, match=r'group="shards".*expected a gradient pipeline'):
        pc.attach(build_diloco(2), model, optimizer, group="shards")
    with pytest.raises(pc.PipelineError, match="sharded along 'shard'"):
        pc.attach(INT8, model, group=dist.group.WORLD)
    assert_close(run_backward(model), [compute_gradients(n).mean(0)])  # the failure has restored the all-reduce

    pc.sync_fsdp(INT8, model, mesh["replicate"])
    with pytest.raises(pc.PipelineError, match="another pipeline already synchronizes the replicas"):
        pc.attach(build_diloco(2), model, optimizer)
    clear_at_the_end = partial(torch.autograd.Variable._execution_engine.queue_callback, model.zero_grad)
    model[0].register_forward_hook(lambda *args: args[2].register_hook(lambda _: clear_at_the_end()) and None)
    with pytest.raises(pc.PipelineError, match="got none, so the replicas were not averaged"):
        run_backward(model)

    model, group = build((4, 1)), dist.new_group([0, 1, 2])
    if rank < 3:
        with pytest.raises(pc.PipelineError, match=r"evenly divides the ranks \[0, 1, 2, 3\]"):
            pc.attach(INT8, model, group=group)
