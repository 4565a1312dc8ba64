"""A pipeline's state inside a train state: one structure at all steps, and never the state of another rank."""

import contextlib
import tempfile

import optree
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.utils._pytree as pytree

import ptcollect as pc
from tests.support.ranks import on_ranks
from tests.support.tables import STATEFUL

SYNC = pc.parse("topk")


def draw(rank, step=0):
    generator = torch.Generator().manual_seed(10 * step + rank)
    return {"b": torch.randn(20, 20, generator=generator), "a": torch.randn(400, generator=generator)}


@pytest.mark.parametrize("row", STATEFUL, ids=lambda row: row.id)
def test_init_and_update_return_one_structure(row):
    initial = row.pipeline.init(draw(0))
    states = [initial] * 4
    for _ in range(4):
        states = row.simulate([draw(0)] * 4, states).states
        assert optree.tree_structure(states[1]) == optree.tree_structure(initial)
        assert pytree.tree_structure(states[1]) == pytree.tree_structure(initial)


def test_virtual_and_converted_states_have_that_structure():
    stacked = optree.tree_map(lambda *rows: torch.stack(rows), draw(0), draw(1))
    _, virtual = pc.vmap(SYNC.update)(stacked, pc.vmap(SYNC.init)(stacked))
    resharded = pc.reshard(SYNC, pc.simulate(SYNC, [draw(0), draw(1)]).states, 3)
    for state in (virtual, *resharded):
        assert pytree.tree_structure(state) == pytree.tree_structure(SYNC.init(draw(0)))


@contextlib.contextmanager
def shared_folder():
    with tempfile.TemporaryDirectory() as own:
        folders = [own]
        dist.broadcast_object_list(folders)
        yield folders[0]
        dist.barrier()


@on_ranks(2, container=[dict, list, tuple])
def test_a_raw_state_from_dcp_raises(rank, n, container):
    def build(state):
        return {"train": container([("sync", state)]) if container is dict else container([state])}

    with shared_folder() as folder:
        dcp.save(build(SYNC.update(draw(rank), SYNC.init(draw(0)))[1]), checkpoint_id=folder)
        loaded = build(SYNC.init(draw(0)))
        dcp.load(loaded, checkpoint_id=folder)
    with pytest.raises(pc.PtcollectError, match=r"save with pc\.consolidate"):
        SYNC.update(draw(rank), loaded["train"]["sync" if container is dict else 0])


@pytest.mark.parametrize(
    ("wrap", "fix"),
    [
        (lambda state: (state, {"mu": torch.ones(1)}), r"pass state\[0\]"),
        (lambda state: {"step": 1, "opt": [(), state]}, r"pass state\['opt'\]\[1\]"),
        (lambda state: [torch.ones(2)], "pass only what pipeline.init"),
    ],
)
def test_a_whole_train_state_is_told_what_to_pass(wrap, fix):
    state = wrap(SYNC.init(draw(0)))
    with pytest.raises(pc.PipelineError, match=fix):
        pc.consolidate(SYNC, state)
    with pytest.raises(pc.PipelineError, match=fix):
        SYNC.update(draw(0), state)


@on_ranks(2)
def test_read_checkpoint_names_the_key_within_a_train_state(rank, n):
    _, state = SYNC.update(draw(rank), SYNC.init(draw(0)))
    saved = {"train": {"step": 1, "sync": pc.consolidate(SYNC, state, gather=False)}}
    with shared_folder() as folder:
        dcp.save(saved, checkpoint_id=folder)
        for key in ("train", "sync"):
            with pytest.raises(pc.PipelineError, match=r"pass key='train\.sync'"):
                pc.read_checkpoint(SYNC, draw(0), folder, key=key)
        torch.testing.assert_close(pc.read_checkpoint(SYNC, draw(0), folder, key="train.sync"), state, rtol=0, atol=0)
