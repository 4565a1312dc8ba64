"""Tests checkpoints of ``attach(pipeline, model)`` under HSDP, including those saved with ``group="shards"``."""

import copy
import warnings

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard

import ptcollect as pc
from tests.adapters.replicas import assert_close, assert_equal_on_ranks, build_diloco, build_model, flatten, train
from tests.adapters.test_fsdp_steps import build_mesh, compute_gradients, run_backward, shard
from tests.support import ranks
from tests.support.ranks import in_turn, on_ranks

LOSSY = pc.chain(pc.error_feedback(), pc.compress("int4"), pc.ring_reduce())
PIPELINES = {
    "int8": "int8",
    "packed": pc.chain(pc.error_feedback(store="int8"), pc.compress("int4"), pc.ring_reduce()),
    "piecewise": pc.piecewise({0: pc.ring_reduce(), 1: LOSSY, 3: pc.parse("int8")}),
    "power_sgd": pc.recipes.power_sgd(),
}


def start(pipeline=LOSSY, shape=(2, 2), root=True, **options):
    model = shard(build_mesh(*shape), root=root)
    return model, pc.attach(pipeline, model, **options)


def transfer(source, target, way, folder):
    if way == "folder":
        dcp.save({"sync": source.state_dict(gather=False)}, checkpoint_id=folder)
        dcp.load({"sync": target}, checkpoint_id=folder)
    elif way == "file":  # the first rank's
        saved = [source.state_dict()]
        dist.broadcast_object_list(saved)
        target.load_state_dict(saved[0])
    else:
        target.load_state_dict(copy.deepcopy(source.state))


def sum_gradients(model, steps):
    return sum(flatten(run_backward(model, step)) for step in steps)


def read_residual(model):
    """Return the error-feedback residual, averaged over the replicas, as a flat tensor.

    Backward passes with tiny gradients flush the residual into the synchronized gradients, which are then summed. At
    a gradient of exactly zero, it would wait.
    """
    return sum(flatten(run_backward(model, factor=1e-20)) for _ in range(8))


@on_ranks(4, name=PIPELINES, steps=in_turn([2, 0]))
def test_resume_is_exact(rank, n, name, steps, tmp_path):
    for way in ("folder", "state") if name == "power_sgd" else ("folder", "file", "state"):
        (model, handle), (resumed, new) = start(PIPELINES[name], root=False), start(PIPELINES[name], root=False)
        sum_gradients(model, range(steps))
        transfer(handle, new, way, tmp_path)
        assert_close([sum_gradients(resumed, (2, 3))], [sum_gradients(model, (2, 3))], atol=0)


@on_ranks(4, way=("folder", "file", "state"), shape=in_turn([(2, 2), (1, 4)]))
def test_residuals_saved_with_group_shards_are_preserved_under_hsdp(rank, n, way, shape, tmp_path):
    before, handle = start(shape=shape, root=False, group="shards")
    missing = compute_gradients(n, range(2)).mean(0) - sum_gradients(before, range(2))
    assert missing.abs().max() > 1e-3
    model, new = start(root=False)
    transfer(handle, new, way, tmp_path)
    assert new.state["step"] == 2
    assert_close([read_residual(model)], [missing])
    assert_equal_on_ranks(param.grad for param in model[4].parameters())


@on_ranks(4, store=("int8", "bf16"))
def test_compressed_residuals_of_summed_gradients_saved_with_group_shards_are_preserved(rank, n, store, tmp_path):
    pipeline = pc.chain(pc.error_feedback(store=store), pc.compress("int4"), pc.ring_reduce())
    mesh, stock = build_mesh(2, 2), build_model(width=101)
    before, model = (fully_shard(copy.deepcopy(stock), mesh=mesh) for _ in range(2))
    handle, new = pc.attach(pipeline, before, group="shards"), pc.attach(pipeline, model)
    for each in (before, model):
        each.set_gradient_divide_factor(1.0)
        each.set_force_sum_reduction_for_comms(True)
    exact = flatten(run_backward(stock))
    dist.all_reduce(exact)
    missing = exact - sum_gradients(before, [0])
    transfer(handle, new, "folder", tmp_path)
    assert (read_residual(model) - missing).norm() < 0.03 * missing.norm()


def save_residuals(rank, n, folder):
    model, handle = start(shape=(n // 2, 2))
    missing = compute_gradients(n, range(2)).mean(0) - sum_gradients(model, range(2))
    dcp.save({"sync": handle.state_dict(gather=False)}, checkpoint_id=folder)
    return missing


def load_residuals(rank, n, folder):
    model, handle = start(shape=(n // 2, 2))
    dcp.load({"sync": handle}, checkpoint_id=folder)
    return read_residual(model)


@pytest.mark.parametrize(("before", "after"), [(4, 6), (6, 4)])
def test_another_number_of_replicas_gets_the_same_mean_residual(before, after, tmp_path):
    missing = ranks.run(before, save_residuals, {"folder": tmp_path})[0]
    assert_close([ranks.run(after, load_residuals, {"folder": tmp_path})[-1]], [missing])


@on_ranks(4)
def test_hsdp_resumes_from_a_checkpoint_saved_only_by_rank_0(rank, n):
    (before, handle), (model, new) = start(root=False), start(root=False)
    run_backward(before)
    saved = [handle.state_dict(gather=False)]
    dist.broadcast_object_list(saved)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "only the first of 4 ranks saved")
        new.load_state_dict(saved[0])
    assert_close(run_backward(model), [compute_gradients(n).mean(0)], atol=0.2)
    assert_equal_on_ranks(param.grad for param in model[4].parameters())


@on_ranks(4, shape=((4, 1), (1, 4), (2, 2)), way=in_turn(["folder", "file"]))
def test_residuals_are_preserved_on_another_mesh(rank, n, shape, way, tmp_path):
    before, handle = start(root=False)
    missing = compute_gradients(n, range(2)).mean(0) - sum_gradients(before, range(2))
    model, new = start(shape=shape, root=False, group="shards" if shape == (2, 2) else None)
    transfer(handle, new, way, tmp_path)
    assert_close([read_residual(model)], [missing])


@on_ranks(4)
def test_residuals_of_summed_gradients_are_preserved_when_loaded_with_group_shards(rank, n, tmp_path):
    (before, handle), (model, new) = start(), start(group="shards")
    for each in (before[0], before[2], before, model[0], model[2], model):
        each.set_gradient_divide_factor(1.0)
        each.set_force_sum_reduction_for_comms(True)
    missing = compute_gradients(n).sum(0) - sum_gradients(before, [0])
    transfer(handle, new, "folder", tmp_path)
    assert_close([read_residual(model)], [missing])


@on_ranks(4)
def test_loading_hsdp_residuals_into_a_handle_with_an_explicit_group_raises(rank, n, tmp_path):
    model, handle = start()
    run_backward(model)
    with pytest.raises(pc.PipelineError, match="state does not match"):
        transfer(handle, start(group=build_mesh(2, 2)["replicate"])[1], "file", tmp_path)


@on_ranks(4)
def test_local_steps_resume_in_the_middle_of_a_round(rank, n, tmp_path):
    """Check that DiLoCo under HSDP resumes exactly from a checkpoint saved between two outer steps.

    The replicas' weights differ at that point, but DCP saves only one copy of the model. ptcollect's own checkpoint
    entry must therefore restore each replica's weights.
    """
    runs = []
    for _ in range(2):
        model = shard(build_mesh(2, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        runs.append((model, optimizer, pc.attach(build_diloco(2), model, optimizer)))
    (model, optimizer, handle), (resumed, new_optimizer, new) = runs
    train(model, optimizer, range(3))
    dcp.save({"model": model, "sync": handle.state_dict(gather=False)}, checkpoint_id=tmp_path)
    dcp.load({"model": resumed, "sync": new}, checkpoint_id=tmp_path)
    train(model, optimizer, range(3, 7))
    train(resumed, new_optimizer, range(3, 7))
    assert_close(resumed, model, atol=0)


@on_ranks(4)
def test_residuals_of_column_shards_are_refused_on_another_number_of_shards(rank, n, tmp_path):
    handles = []
    for shape in ((1, 4), (2, 2)):
        model = fully_shard(
            torch.nn.Linear(8, 8, False), mesh=build_mesh(*shape), shard_placement_fn=lambda _: Shard(1)
        )
        handles.append(pc.attach(LOSSY, model))
        model(torch.randn(2, 8)).sum().backward()
    with pytest.raises(pc.PipelineError, match=r"number of shards unchanged .* along a dim other than 0"):
        transfer(*handles, "file", tmp_path)


def save_stage(rank, n):
    model = shard(build_mesh(n))
    handle = pc.attach(LOSSY, model)
    run_backward(model)
    return handle.state_dict()


def load_stage(rank, n, saved):
    handle = pc.attach(LOSSY, shard(build_mesh(2, 2)["shard"]))
    with pytest.warns(RuntimeWarning, match="other pipeline-parallel stages"):
        handle.load_state_dict(saved)


def test_pipeline_stages_warn_that_another_world_size_loses_residuals():
    ranks.run(4, load_stage, {"saved": ranks.run(2, save_stage)[0]})
