"""Tests of pipelines under FSDP2: step counting, gradient clipping and scaling, and unsharded parameters."""

import copy
import math
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import ptcollect as pc
from tests.adapters.replicas import (
    MEAN,
    OUTER_LR,
    Reference,
    assert_close,
    assert_equal_on_ranks,
    build_diloco,
    build_model,
    build_sgd,
    compute_loss,
    flatten,
    make_batch,
    train,
)
from tests.support.ranks import on_ranks

RING = pc.ring_reduce()
INT8 = pc.chain(pc.error_feedback(), pc.bucketize(), pc.compress("int8"), RING)
BEFORE, AFTER = 0.2, 0.05
CLIPPED = pc.chain(pc.clip_by_value(BEFORE), RING, pc.clip_by_value(AFTER))


def build_mesh(*shape):
    return init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])


def shard(mesh, layers=(0, 2), root=True, **options):
    model = build_model()
    for module in [model[index] for index in layers] + [model] * root:
        fully_shard(module, mesh=mesh, **options)
    return model


def run_backward(model, step=0, factor=1.0):
    model.zero_grad()
    (factor * compute_loss(model, step, dist.get_rank())).backward()
    return [param.grad for param in model.parameters()]


def compute_gradients(n, steps=(0,)):
    """Return each rank's gradient of the sum over `steps` as a row, in float64."""
    model = build_model().double()
    losses = [sum(compute_loss(model, step, rank) for step in steps) for rank in range(n)]
    return torch.stack([flatten(torch.autograd.grad(loss, list(model.parameters()))) for loss in losses])


def clip(rows, factor=1):
    return (factor * rows.clamp(-BEFORE, BEFORE).mean(0)).clamp(-AFTER, AFTER)


@on_ranks(2)
def test_backward_through_several_fsdp_roots_counts_as_one_step(rank, n):
    model = shard(build_mesh(n), (0, 2, 4), root=False)
    handle = pc.attach(pc.piecewise({0: RING, 2: pc.chain(RING, pc.scale(3.0))}), model)
    for step, factor in enumerate((1, 1, 3)):
        assert_close(run_backward(model, step), [factor * compute_gradients(n, [step]).mean(0)])
        assert handle.state["step"] == step + 1


@on_ranks(2)
def test_clipping_thresholds_are_unaffected_by_fsdp_gradient_predivision(rank, n):
    mesh, rows = build_mesh(n), compute_gradients(n)
    model = shard(mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.float16))
    pc.attach(CLIPPED, model)
    assert_close(run_backward(model), [clip(rows)], atol=3e-4)

    for divisor in (1.0, 8.0):
        model = shard(mesh, ())
        model.set_gradient_divide_factor(divisor)
        pc.attach(CLIPPED, model)
        assert_close(run_backward(model), [clip(rows, n / divisor)])

    model = shard(build_mesh(n, 1))
    with pytest.raises(pc.PipelineError, match=r"has one shard .*, so FSDP averages it without the stages before"):
        pc.attach(CLIPPED, model, group="shards")
    pc.attach(pc.chain(RING, pc.clip_by_value(AFTER)), model, group="shards")
    assert_close(run_backward(model), [rows.mean(0).clamp(-AFTER, AFTER)])


def check_maps(mesh, n):
    rows, size = compute_gradients(n), len(flatten(build_model()[0]))
    model = shard(mesh)
    handle = pc.attach(pc.partition({"0.*": CLIPPED, "*": pc.chain(RING, pc.scale(2.0))}), model, group="shards")
    assert_close(run_backward(model), [clip(rows[:, :size]), 2 * rows[:, size:].mean(0)])
    handle.remove()

    handle = pc.attach(pc.piecewise({0: RING, 1: CLIPPED}), model, group="shards")
    for combine in (lambda x: x.mean(0), clip):
        with handle.no_sync():
            run_backward(model, 1)
        compute_loss(model, 2, dist.get_rank()).backward()
        assert_close([param.grad for param in model.parameters()], [combine(compute_gradients(n, [1, 2]))])


@on_ranks(2)
def test_clipping_works_inside_partition_and_piecewise_with_accumulation(rank, n):
    check_maps(build_mesh(n), n)


@on_ranks(4)
def test_clipping_and_scaling_work_between_hsdp_shards(rank, n):
    check_maps(build_mesh(2, 2), n)


@on_ranks(4, group=("shards", None))
def test_overflow_under_hsdp_skips_the_step_and_keeps_the_residuals(rank, n, group):
    mesh = build_mesh(2, 2)
    model, twin = shard(mesh), shard(mesh)
    handle, _ = pc.attach(INT8, model, group=group), pc.attach(INT8, twin, group=group)
    run_backward(model)
    run_backward(twin)
    residual_norm = handle.metrics()["residual_norm"]
    assert not flatten(run_backward(model, 1, math.inf if rank == 3 else 1.0)).isfinite().all()
    assert (handle.metrics()["residual_norm"], handle.metrics()["skipped"]) == (residual_norm, 1)
    assert residual_norm > 0
    assert_close(run_backward(model, 2), run_backward(twin, 2), atol=0)


@on_ranks(2)
def test_weight_compression_applies_to_a_fully_frozen_model(rank, n):
    model, exact = fully_shard(build_model().requires_grad_(False), mesh=build_mesh(n)), build_model()
    handle, x = pc.attach(INT8, model, weights="int8"), make_batch(exact, 0, rank)
    assert 0 < (model(x) - exact(x)).abs().max() < 0.02
    handle.remove()
    model.reshard()
    assert_close([model(x)], [exact(x)], atol=0)


@on_ranks(3)
def test_a_checkpoint_needs_only_the_ranks_that_hold_the_model(rank, n):
    group = dist.new_group([1, 2])
    if rank == 0:
        return
    model = shard(DeviceMesh.from_group(group, "cpu"))
    handle = pc.attach(INT8, model)
    with pytest.warns(RuntimeWarning, match="FSDP's mesh has 2 of 3 ranks"):
        assert_close(run_backward(model), [compute_gradients(n)[1:].mean(0)], atol=1e-2)
    saved = [copy.deepcopy(handle.state_dict())]
    dist.broadcast_object_list(saved, 1, group)
    expected = flatten(run_backward(model, 1))
    handle.load_state_dict(saved[0])
    assert_close(run_backward(model, 1), [expected], atol=0)


@on_ranks(2)
def test_unsharded_head_is_averaged_and_ignored_parameters_stay_local(rank, n):
    mesh, rows = build_mesh(n), compute_gradients(n)
    model = shard(mesh, root=False)
    model[4].bias.detach().add_(rank)  # attach starts from the first rank's
    pc.attach(INT8, model)
    total = sum(flatten(run_backward(model)) for _ in range(8))
    assert_close([total / 8], [rows.mean(0)], atol=3e-3)  # error feedback keeps the sum within one rounding
    assert_equal_on_ranks(param.grad for param in model[4].parameters())

    model = build_model()
    pc.attach(MEAN, fully_shard(model, mesh=mesh, ignored_params={model[4].bias}))
    assert_close(run_backward(model), [rows.mean(0)[:-4], rows[rank, -4:]])


@on_ranks(4)
def test_replicas_with_several_fsdp_roots_and_an_unsharded_head_match_the_reference(rank, n):
    mesh = build_mesh(2, 2)
    model = shard(mesh["shard"], root=False)
    pc.attach(pc.ring_reduce(op="sum"), model, group=mesh["replicate"])  # a sum shows a pipeline that runs twice
    assert_close(run_backward(model), [2 * compute_gradients(n).mean(0)])

    def take_replica_step(model, optimizer, step, replica):
        optimizer.zero_grad()
        sum(compute_loss(model, step, 2 * replica + index) / 2 for index in range(2)).backward()
        optimizer.step()

    model = shard(mesh["shard"], root=False)
    optimizer = build_sgd(model)
    pc.attach(build_diloco(2), model, optimizer, group=mesh["replicate"])
    train(model, optimizer, range(5))
    assert_close(model, Reference(2, 2, OUTER_LR).train(range(5), take_replica_step).models[rank // 2])


@on_ranks(2)
def test_user_all_reduce_hook_runs_before_clipping_and_survives_remove(rank, n):
    model, mean = shard(build_mesh(n), ()), compute_gradients(n).mean(0)
    model.set_all_reduce_hook(lambda output: output.mul_(0.5))
    handle = pc.attach(pc.chain(RING, pc.clip_by_value(AFTER)), model)
    assert_close(run_backward(model), [(mean / 2).clamp(-AFTER, AFTER)])
    handle.remove()
    assert_close(run_backward(model), [mean / 2])


def build_block():
    torch.manual_seed(0)
    return nn.Sequential(nn.LayerNorm(4), nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4), nn.Tanh())


@on_ranks(4)
def test_replicated_parameters_stay_equal_under_tensor_parallelism(rank, n):
    mesh = init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("dp", "shard", "tp"))
    streaming = pc.streaming_diloco(2, fragments=1, delay=1, alpha=0.5, outer=pc.sgd(1.0))
    for way in ("sync_grads", "between_shards", "weights", "between_replicas", "streaming"):
        model = parallelize_module(build_block(), mesh["tp"], {"1": ColwiseParallel(), "3": RowwiseParallel()})
        if way in ("between_shards", "weights"):
            pc.sync_fsdp(INT8, fully_shard(model, mesh=mesh["dp"]), weights="int8" if way == "weights" else None)
        elif way == "between_replicas":
            pc.sync_fsdp(INT8, fully_shard(model, mesh=mesh["shard"]), mesh["dp"])
        optimizer, state = build_sgd(model), None
        if way == "streaming":
            pc.attach(pc.chain(streaming, INT8), model, optimizer, group=mesh["dp"])
        for step in range(3):
            optimizer.zero_grad()
            compute_loss(model, step, rank // 2).backward()
            if way == "sync_grads":
                state = pc.sync_grads(INT8, model, state, group=mesh["dp"])
            optimizer.step()
        weights = flatten(model)
        assert_equal_on_ranks([weights], mesh["tp"].get_group())
        reference = Reference(2, 99 if way == "streaming" else 1, model=build_block())
        mean = torch.stack([flatten(each) for each in reference.train(range(2)).models]).mean(0)
        expected = flatten(reference.train([2]).models[rank // 2])
        if way == "streaming":  # the mean after two steps arrives one step later, and is mixed in
            expected = (expected + mean) / 2
        assert 1e-6 < (weights - expected).abs().max() < 5e-3, way


@on_ranks(4)
def test_replicated_gradients_stay_equal_under_tensor_parallelism_and_topk(rank, n):
    """topk ranks a whole bucket, so the shards in it would decide which replicated elements are sent."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    model = parallelize_module(build_block(), mesh["tp"], {"1": ColwiseParallel(), "3": RowwiseParallel()})
    for ratio in (0.2, 0.4, 0.6, 0.8):
        model.zero_grad()
        compute_loss(model, 0, rank // 2).backward()
        pipeline = pc.chain(pc.bucketize(), pc.compress(pc.codecs.topk(ratio)), pc.all_gather_avg())
        pc.sync_grads(pipeline, model, group=mesh["dp"])
        replicated = torch.cat([model[0].weight.grad, model[0].bias.grad, model[3].bias.grad.to_local()])
        assert replicated.any()
        assert_equal_on_ranks([replicated], mesh["tp"].get_group())


@on_ranks(4)
def test_pipeline_parallel_stages_are_not_mistaken_for_replicas(rank, n):
    model = shard(init_device_mesh("cpu", (2, 2), mesh_dim_names=("pp", "dp"))["dp"])
    pc.attach(MEAN, model)
    run_backward(model)  # as by a custom schedule

    for replicas in (1, 2):
        mesh = init_device_mesh("cpu", (2, replicas, 2 // replicas), mesh_dim_names=("stage", "replicate", "shard"))
        model, index = shard(mesh["shard"], ()), mesh.get_local_rank("stage")
        pc.attach(MEAN, model)
        stage = PipelineStage(model, index, 2, torch.device("cpu"), group=mesh.get_group("stage"))
        schedule, x = ScheduleGPipe(stage, 2, nn.MSELoss()), make_batch(model, 0, rank)
        with pytest.warns(RuntimeWarning, match="no hook averages gradients") if replicas > 1 else nullcontext():
            schedule.step(target=x) if index else schedule.step(x)
