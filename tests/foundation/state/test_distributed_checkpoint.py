"""Tests torch.distributed.checkpoint saves in which each rank writes its own state, and loading at any world size."""

import threading
from dataclasses import dataclass

import fsspec
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

import ptcollect as pc
from ptcollect.foundation.state.checkpoint import SLOTS, pack_checkpoint
from ptcollect.foundation.state.slots import Slot
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks, run

SYNC = pc.chain(pc.error_feedback(), pc.compress("bf16"), pc.all_gather_avg())
GOSSIP = pc.chain(pc.diloco(9), pc.gossip_avg("ring"))
ZEROS = {"w": torch.zeros(2)}


def make_state(residual, step=1):
    return {"step": step, "error_feedback": {"residual": {"w": torch.full((2,), float(residual))}}}


def save_parts(rank, n, folder):
    state = make_state(4 * (rank + 1))
    with pc.traffic() as sent:
        part = pc.consolidate(SYNC, state, gather=False)
    assert sent.agreement_bytes == sent.bytes == 0
    residuals = [each["error_feedback"]["residual"]["w"] for each in (part[f"rank{rank}"][0], state)]
    assert residuals[0].data_ptr() == residuals[1].data_ptr()
    anchors = GOSSIP.init({"w": torch.full((2,), rank + 1.0)}) | {"step": 1}
    dcp.save({"app": {"sync": part}, "gossip": pc.consolidate(GOSSIP, anchors, gather=False)}, checkpoint_id=folder)


def load_parts(rank, n, folder):
    loaded = {"app": {"sync": pc.consolidate(SYNC, SYNC.init(ZEROS), gather=False)}}
    loaded["gossip"] = pc.consolidate(GOSSIP, GOSSIP.init(ZEROS), gather=False)
    dcp.load(loaded, checkpoint_id=folder)
    for state in (loaded["app"]["sync"], pc.read_checkpoint(SYNC, ZEROS, folder, key="app.sync")):
        assert SYNC.update(ZEROS, state)[0]["w"].tolist() == [6, 6]
    for state in (loaded["gossip"], pc.read_checkpoint(GOSSIP, ZEROS, folder, key="gossip")):
        assert GOSSIP.update(ZEROS, state)[1]["diloco"]["own_anchor"]["w"][0] == rank % 2 + 1


def test_per_rank_checkpoints_load_at_smaller_equal_and_larger_world_sizes(tmp_path):
    run(2, save_parts, {"folder": tmp_path})
    for n in (1, 2, 3):
        run(n, load_parts, {"folder": tmp_path})


def save_without_collectives(rank, n, folder):
    state = make_state(4 * (rank + 1))
    saved = {"sync": pc.consolidate(SYNC, state, gather=False), "own": state}
    dcp.save(saved, checkpoint_id=folder, use_collectives=False)


def read_mean_residual(rank, n, folder, key):
    return SYNC.update(ZEROS, pc.read_checkpoint(SYNC, ZEROS, folder, key=key))[0]["w"].tolist()


@needs_torch("2.9", "a save without collectives")
def test_a_save_without_collectives_is_read_from_a_url_at_any_world_size(tmp_path):
    run(2, save_without_collectives, {"folder": tmp_path})
    for n, key in ((1, "sync"), (2, "sync"), (3, "sync"), (2, "own")):
        assert run(n, read_mean_residual, {"folder": f"file://{tmp_path}", "key": key}) == [[6, 6]] * n
    (tmp_path / "__1.metadata").unlink()
    with pytest.warns(RuntimeWarning, match="only the first of 2 ranks saved"):
        pc.read_checkpoint(SYNC, ZEROS, tmp_path)
    with pytest.raises(FileNotFoundError, match=r"missing.\.metadata"):
        pc.read_checkpoint(SYNC, ZEROS, tmp_path / "missing")


def save_and_read_url(rank, n, folder):
    dcp.save({"sync": pc.consolidate(SYNC, make_state(6), gather=False)}, checkpoint_id=folder)
    fsspec.filesystem("memory").put(str(folder), "bucket/step-1", recursive=True)  # torch cannot write there
    return read_mean_residual(rank, n, "memory://bucket/step-1", "sync")


def test_a_folder_is_read_from_a_url(tmp_path):
    assert run(1, save_and_read_url, {"folder": tmp_path}) == [[6, 6]]


def save_and_load_shards(rank, n, folder):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    params, group = {"w": DTensor.from_local(torch.zeros(2), mesh["shard"], [Shard(0)])}, mesh["replicate"]
    state = SYNC.init(params) | make_state(rank + 1)
    dcp.save({"sync": pc.consolidate(SYNC, state, group, gather=False)}, checkpoint_id=folder)
    with pytest.raises(pc.PipelineError, match="a whole model, got the state of shard"):
        pc.read_checkpoint(SYNC, ZEROS, folder)
    return pc.read_checkpoint(SYNC, params, folder, group=group)["error_feedback"]["residual"]["w"][0].item()


def test_read_checkpoint_gives_each_rank_the_residual_of_its_own_shard(tmp_path):
    assert run(4, save_and_load_shards, {"folder": tmp_path}) == [1, 2, 3, 4]


@on_ranks(4)
def test_a_state_stays_valid_when_the_number_of_sharded_mesh_dims_changes(rank, n):
    """Check that a pipeline state stays usable when a tensor sharded on an extra mesh dimension appears or disappears.

    For example, a mixture-of-experts weight that is sharded on two mesh dimensions has no gradient in some steps.
    """
    mesh = init_device_mesh("cpu", (1, 2, 2), mesh_dim_names=("replicate", "shard", "expert"))
    dense = {"w": DTensor.from_local(torch.full((2,), 1.0 + rank // 2), mesh["shard"], [Shard(0)])}
    expert = {"e": DTensor.from_local(torch.ones(1, 1), mesh["shard", "expert"], [Shard(0), Shard(1)])}
    for before, now in ((dense | expert, dense), (dense, dense | expert)):
        result, state = SYNC.update(now, SYNC.init(before), group=mesh["replicate"])
        assert result["w"].to_local().tolist() == [1.0 + rank // 2] * 2
        assert state["shard"].count(" of 2") == 2
    with pytest.raises(pc.PipelineError, match=r"expected the state of shard . of 2 \(shard\), got the state of"):
        SYNC.update(dense, SYNC.init(dense) | {"shard": f"shard {1 - rank // 2} of 2 (shard)"}, group=mesh["replicate"])


def pack_parts(states):
    parts = [
        pack_checkpoint(state, SYNC.by_state_key, Slot(rank, len(states)), {}) for rank, state in enumerate(states)
    ]
    return {key: value for part in parts for key, value in part.items()}


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_read_checkpoint_handles_more_saved_ranks_than_the_dcp_template_has_keys(tmp_path):
    ranks = SLOTS + 3
    dcp.save({"sync": pack_parts([make_state(rank) for rank in range(ranks)])}, checkpoint_id=tmp_path)
    residual = pc.read_checkpoint(SYNC, ZEROS, tmp_path)["error_feedback"]["residual"]["w"]
    assert residual[0].item() == pytest.approx((ranks - 1) / 2)
    dcp.load(loaded := {"sync": pc.consolidate(SYNC, SYNC.init(ZEROS))}, checkpoint_id=tmp_path)
    with pytest.raises(pc.PipelineError, match=f"rank {SLOTS} of {ranks}.*read_checkpoint"):
        pc.simulate(SYNC, [ZEROS], [loaded["sync"]])


def test_incomplete_checkpoints_are_refused():
    with pytest.raises(pc.PipelineError, match=r"missing the per-rank state of rank 0 of 2.*gather=True"):
        pc.simulate(SYNC, [ZEROS], [pack_checkpoint(make_state(1), SYNC.by_state_key, Slot(1, 2), {})])
    with pytest.raises(pc.PipelineError, match="saved at step 5, but rank 0 saved its part at step 4"):
        pc.simulate(SYNC, [ZEROS], [pack_parts([make_state(1, step=4), make_state(1, step=5)])])


def test_bad_arguments_are_refused():
    with pytest.raises(TypeError, match="gather: expected True or False"):
        pc.consolidate(SYNC, make_state(1), gather="no")
    with pytest.raises(ValueError, match="at most 1,048,576 ranks"):
        pc.reshard(SYNC, [make_state(1)], 10**9)


@dataclass(frozen=True, repr=False)
class scalars(pc.Transform):
    stateful = True

    def init(self, inner, params):
        like = next(iter(params.values()), torch.zeros(()))
        return {"norm": like.new_zeros(()), "count": torch.zeros(()), "inner": inner.begin(params)}


def test_loaded_state_tensors_move_to_the_devices_that_init_chooses():
    sync = pc.chain(scalars(), SYNC)
    state = sync.init({"w": torch.zeros(2, device="meta")}, sync.init(ZEROS))
    assert state["error_feedback"]["residual"]["w"].is_meta
    assert state["scalars"]["norm"].is_meta
    assert state["scalars"]["count"].is_cpu


@on_ranks(2, pipeline=("int8", "recipes.muloco(3)"))
def test_training_continues_during_an_asynchronous_save(rank, n, pipeline, tmp_path):
    """Check that training during `dcp.async_save` does not alter the checkpoint being written.

    The save must copy its tensors, because residuals change in place and DiLoCo's state aliases the model's weights.
    """
    has_trained = threading.Event()

    class LateWriter(dcp.FileSystemWriter):
        def write_data(self, plan, planner):
            has_trained.wait()
            return super().write_data(plan, planner)

    def train(batches):
        for batch in batches:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
        return model.module.weight.clone()

    torch.manual_seed(rank)
    model, (early, late) = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 32)), torch.randn(2, 4, 32)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    handle = pc.attach(pipeline, model, optimizer)
    train(early)
    saved, group = {"model": model, "sync": handle.state_dict(gather=False)}, torch.distributed.new_group()
    saving = dcp.async_save(saved, storage_writer=LateWriter(tmp_path), process_group=group)
    expected = train(late)
    has_trained.set()
    saving.result()
    dcp.load({"model": model, "sync": handle}, checkpoint_id=tmp_path)
    assert torch.equal(train(late), expected)
