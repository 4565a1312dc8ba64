"""Tests checkpoints of several process groups with different states, under pipeline and tensor parallelism."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import ptcollect as pc
from ptcollect.foundation.state import checkpoint
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks, run
from tests.support.small_runs import Run, flatten, make_model

MESH_DIMS = (("data", "tensor"), ("tensor", "data"))
FEEDBACK = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.all_gather_avg())
ROUNDS = pc.chain(pc.diloco(3), pc.ring_reduce())
ZEROS = {"w": torch.zeros(2)}


def join_stage(n, layout):
    """Return this rank's pipeline-parallel stage index and the data-parallel mesh of that stage."""
    sizes = {"stage": 2, "data": n // 2}
    names = ("stage", "data") if layout == "contiguous" else ("data", "stage")
    mesh = init_device_mesh("cpu", tuple(sizes[name] for name in names), mesh_dim_names=names)
    return mesh["stage"].get_local_rank(), mesh["data"]


def make_successor(training, pipeline, model, group):
    """Create a new training run on `model`, into which the ptcollect checkpoint of the run `training` can be loaded.

    The "int8" pipeline's checkpoint does not restore weights or optimizer state, so these are copied from `training`.
    """
    successor = Run(pipeline, model, group)
    if pipeline == "int8":
        successor.load_training_state(training.copy_training_state())
    return successor


def assert_continues(resumed, training, step):
    torch.testing.assert_close(resumed.copy_values(), training.copy_values(), rtol=0, atol=0)
    assert resumed.handle.state["step"] == step
    assert torch.equal(resumed.train(step, step + 3), training.train(step, step + 3))


# The stages have the same names and shapes, so that only the values show a mix-up.


@pytest.mark.parametrize(
    ("pipeline", "layout", "steps", "gather"),
    [
        ("int8", "contiguous", 0, True),
        ("int8", "contiguous", 4, False),
        ("recipes.diloco(3)", "strided", 4, True),
    ],
)
@on_ranks(4)
def test_handles_of_pipeline_parallel_stages_resume_from_one_checkpoint_key(
    rank, n, pipeline, layout, steps, gather, tmp_path
):
    stage, group = join_stage(n, layout)
    training, step = Run(pipeline, make_model(stage), group), steps and steps + stage
    training.train(0, step)
    dcp.save({"sync": training.handle.state_dict(gather=gather)}, checkpoint_id=tmp_path)
    resumed = make_successor(training, pipeline, make_model(9), group)
    dcp.load({"sync": resumed.handle}, checkpoint_id=tmp_path)
    assert_continues(resumed, training, step)


def resume_sharded_stages(rank, n, dims, first_pipeline):
    mesh = init_device_mesh("cpu", (2, 2, 1), mesh_dim_names=("pp", "data", "shard"))
    for pipelines, writer in (((first_pipeline, "int8"), rank // 2 * 2), (("int8", "int8"), 0)):
        model = fully_shard(make_model(rank // 2), mesh=mesh[dims])
        handle = pc.attach(pipelines[rank // 2], model)
        model(torch.randn(4, 16) + rank).square().mean().backward()
        dist.barrier()  # the stages of a real model take each step together
        expected = handle.state.get("error_feedback", {})
        saved = gather_objects(handle.state_dict())[writer]
        handle.reset()
        handle.load_state_dict(saved)
        torch.testing.assert_close(handle.state.get("error_feedback", {}), expected, rtol=0, atol=0)
        handle.remove()


@pytest.mark.parametrize(("dims", "first_pipeline"), [("data", "dense"), (("data", "shard"), "sqrt8")])
def test_pipeline_parallel_fsdp_stages_share_a_checkpoint_only_if_all_have_sync_state(dims, first_pipeline):
    run(4, resume_sharded_stages, {"dims": dims, "first_pipeline": first_pipeline}, new=True)


@on_ranks(2, pipeline=("int8", "recipes.diloco(2)"))
def test_per_rank_state_dict_contains_only_the_local_ranks_state(rank, n, pipeline):
    training = Run(pipeline, make_model(0), None)
    training.train(0, 2)
    saved = training.handle.per_rank().state_dict()
    saved = saved.get("replicas", saved)
    assert [each for each in range(n) if saved.get(f"rank{each}")] == [rank]


def save_attached(rank, n, pipeline, layout, gather, folder):
    stage, group = join_stage(n, layout)
    training = Run(pipeline, make_model(stage), group)
    training.train(0, 4)
    dcp.save({"sync": training.handle.state_dict(gather=gather)}, checkpoint_id=folder)
    return stage, training.copy_values()


def load_attached(rank, n, pipeline, layout, gather, folder):
    stage, group = join_stage(n, layout)
    training = Run(pipeline, make_model(9), group)
    dcp.load({"sync": training.handle}, checkpoint_id=folder)
    return stage, training.copy_values()


def average_stage(results, stage, key):
    return torch.stack([values[key] for each, values in results if each == stage]).double().mean(0)


@pytest.mark.parametrize(
    ("pipeline", "before", "after", "layout", "gather"),
    [("recipes.diloco(3)", 4, 2, "strided", False), ("int8", 2, 4, "contiguous", True)],
)
def test_each_pipeline_parallel_stage_keeps_its_mean_state_at_another_world_size(
    pipeline, before, after, layout, gather, tmp_path
):
    arguments = {"pipeline": pipeline, "layout": layout, "gather": gather, "folder": tmp_path}
    saved, loaded = run(before, save_attached, arguments), run(after, load_attached, arguments)
    for key in ("residuals",) if pipeline == "int8" else ("weights", "common"):
        for stage in (0, 1):
            expected = average_stage(saved, stage, key)
            tolerance = 1e-6 * expected.abs().max().item()
            torch.testing.assert_close(average_stage(loaded, stage, key), expected, rtol=0, atol=tolerance)


def make_feedback_state(residual):
    return {"step": 1, "error_feedback": {"residual": {"w": torch.full((2,), float(residual))}}}


def save_states(rank, n, layout, gather, folder):
    stage, group = join_stage(n, layout)
    residuals = make_feedback_state(100 * stage + 4 * (group.get_local_rank() + 1))
    anchors = ROUNDS.init({"w": torch.full((2,), stage + 1.0)})
    saved = {"feedback": (FEEDBACK, residuals), "rounds": (ROUNDS, anchors)}
    dcp.save({key: pc.consolidate(*each, group, gather=gather) for key, each in saved.items()}, checkpoint_id=folder)


def load_states(rank, n, layout, gather, folder):
    stage, group = join_stage(n, layout)
    pipelines = {"feedback": FEEDBACK, "rounds": ROUNDS}
    loaded = {key: pc.consolidate(sync, sync.init(ZEROS), group, gather=gather) for key, sync in pipelines.items()}
    dcp.load(loaded, checkpoint_id=folder)
    read = {key: pc.read_checkpoint(sync, ZEROS, folder, key=key, group=group) for key, sync in pipelines.items()}
    if n == 4:
        own = read["feedback"]["error_feedback"]["residual"]["w"]
        assert own.tolist() == [100 * stage + 4 * (group.get_local_rank() + 1)] * 2
    for states in (loaded, read):
        # With zero gradients, a step returns the mean residual, up to the rounding to bfloat16.
        mean, _ = FEEDBACK.update(ZEROS, states["feedback"], group=group)
        assert mean["w"].tolist() == pytest.approx([100 * stage + 6] * 2, rel=2**-8)
        _, state = ROUNDS.update(ZEROS, states["rounds"], group=group)
        assert state["diloco"]["anchor"]["w"].tolist() == [stage + 1] * 2


@pytest.mark.parametrize(("layout", "gather", "sizes"), [("contiguous", False, (4, 6)), ("strided", True, (2,))])
def test_consolidated_states_of_pipeline_parallel_stages_load_from_one_checkpoint_key(layout, gather, sizes, tmp_path):
    arguments = {"layout": layout, "gather": gather, "folder": tmp_path}
    run(4, save_states, arguments)
    for n in sizes:
        run(n, load_states, arguments)


@on_ranks(2)
def test_loading_with_another_number_of_pipeline_parallel_stages_raises(rank, n, tmp_path):
    save_states(rank, n, "contiguous", False, tmp_path)
    with pytest.raises(pc.PipelineError, match=r"states of 2 groups.*as many groups as it was saved with"):
        pc.read_checkpoint(FEEDBACK, ZEROS, tmp_path, key="feedback")


@on_ranks(4)
def test_a_format_2_checkpoint_with_one_key_per_pipeline_stage_loads(rank, n, tmp_path):
    """Check that a checkpoint in the old format 2 loads if each pipeline-parallel stage was saved under its own key.

    In format 2, every process group numbers its per-rank entries from 0, without a per-group offset.
    """
    stage, group = join_stage(n, "contiguous")
    key, place, state = f"sync{stage}", group.get_local_rank(), make_feedback_state(4 * rank)
    saved = {"step": 1, "ranks": 2, "common": ({"error_feedback": {}}, {"format": 2})}
    saved |= {f"rank{slot}": () for slot in range(place, 1024, 2)}
    saved[f"rank{place}"] = ({"error_feedback": state["error_feedback"]}, {"step": 1})
    dcp.save({key: saved}, checkpoint_id=tmp_path)
    dcp.load(loaded := {key: pc.consolidate(FEEDBACK, FEEDBACK.init(ZEROS), group)}, checkpoint_id=tmp_path)
    for each in (loaded[key], pc.read_checkpoint(FEEDBACK, ZEROS, tmp_path, key=key, group=group)):
        mean, _ = FEEDBACK.update(ZEROS, each, group=group)
        assert mean["w"].tolist() == [2 * sum(group.mesh.tolist())] * 2


@on_ranks(4)
def test_a_checkpoint_with_one_key_per_stage_and_no_group_offsets_loads(rank, n, tmp_path):
    pipeline, (stage, group) = "recipes.diloco(3)", join_stage(n, "strided")
    training = Run(pipeline, make_model(stage), group)
    training.train(0, 4)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(checkpoint, "move_to_band", lambda saved, _: saved)
        dcp.save({f"sync{stage}": training.handle.state_dict(gather=False)}, checkpoint_id=tmp_path)
    resumed = make_successor(training, pipeline, make_model(9), group)
    dcp.load({f"sync{stage}": resumed.handle}, checkpoint_id=tmp_path)
    assert_continues(resumed, training, 4)


def make_shards(mesh, seed):
    return parallelize_module(make_model(seed), mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})


def exchange_through_files(saved, mesh, folder):
    """Save one checkpoint file per tensor-parallel shard, and load both files on every rank.

    Only the first data-parallel replica writes. The returned list starts with the checkpoint of this rank's shard.
    """
    shard = mesh["tensor"].get_local_rank()
    if mesh["data"].get_local_rank() == 0:
        torch.save(saved, folder / f"shard{shard}.pt")
    dist.barrier()
    return [torch.load(folder / f"shard{each}.pt", weights_only=True) for each in (shard, 1 - shard)]


@on_ranks(4, names=MESH_DIMS[:1])
def test_diloco_under_tensor_parallelism_resumes_from_one_file_per_shard(rank, n, names, tmp_path):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=names)
    sync, replica = pc.chain(pc.diloco(3), pc.ring_reduce(axis="data")), mesh["data"].get_local_rank()
    training = Run(sync, make_shards(mesh, 0), mesh, data_seed=replica)
    training.train(0, 4)
    own, other = exchange_through_files(training.handle.state_dict(), mesh, tmp_path)
    resumed = Run(sync, make_shards(mesh, 9), mesh, data_seed=replica)
    with pytest.raises(pc.PipelineError, match=r"shard \d of 2"):
        resumed.handle.load_state_dict(other)
    resumed.handle.load_state_dict(own)
    assert_continues(resumed, training, 4)


@on_ranks(4, names=MESH_DIMS[1:])
def test_residuals_under_tensor_parallelism_save_one_file_per_shard(rank, n, names, tmp_path):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=names)
    sync = pc.chain(pc.error_feedback(), pc.compress("int8"), pc.ring_reduce(axis="data"))
    model = make_shards(mesh, 0)
    batch = torch.randn(4, 16, generator=torch.Generator().manual_seed(mesh["data"].get_local_rank()))

    def take_step(state):
        model.zero_grad()
        model(batch).square().mean().backward()
        return pc.sync_grads(sync, model, state, group=mesh), flatten([param.grad for param in model.parameters()])

    state, without_residuals = take_step(None)
    own, _ = exchange_through_files(pc.consolidate(sync, state, mesh), mesh, tmp_path)
    (resumed, gradients), (state, expected) = take_step(own), take_step(state)
    assert torch.equal(gradients, expected)
    assert torch.equal(flatten(resumed), flatten(state))
    assert not torch.equal(gradients, without_residuals)
