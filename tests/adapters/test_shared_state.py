"""Tests that when a node's ranks shard DiLoCo's state, they can read the full state from one copy in shared memory."""

import errno
import gc
import os
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import optree
import pytest
import torch

from ptcollect.adapters.parameters import mirror, shared_state
from ptcollect.engine.distributed.transports.arena import OfferedFile, map_offered_file
from tests.adapters import replicas
from tests.adapters.sliced import WIDTH, Reference, Run, pretend_large
from tests.foundation.state.test_slices import assert_state_is_whole
from tests.support.gathering import gather_objects
from tests.support.ranks import on_ranks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="memory files need Linux")


def list_mapped_files():
    """Return the address ranges of ptcollect's shared-memory state files that this process maps copy-on-write."""
    rows = [line.split() for line in Path("/proc/self/maps").read_text().splitlines() if "memfd:ptcollect-" in line]
    return {row[5]: range(*(int(bound, 16) for bound in row[0].split("-"))) for row in rows if "p" in row[1]}


def locate_entries(run):
    """Return the name of the shared-memory file that backs each DiLoCo state tensor, or None for an unshared tensor."""
    files, entries = list_mapped_files(), optree.tree_leaves(run.handle.state["diloco"])
    return [next((name for name in files if entry.data_ptr() in files[name]), None) for entry in entries]


@on_ranks(4, 6)
@pretend_large
def test_ranks_of_a_node_share_one_buffer_for_the_full_diloco_state_across_steps(rank, n):
    gc.collect()
    size, earlier = n // 2, list_mapped_files().keys()
    with mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="1"):
        run, reference = Run(size=size), Reference(2, size)
        (file,) = set(locate_entries(run))
        assert [each == file for each in gather_objects(file)] == [r // size == rank // size for r in range(n)]
        for steps in ([], [0], [1], [2, 3]):
            assert_state_is_whole(run.train(steps), reference.train(steps))
            assert set(locate_entries(run)) == list_mapped_files().keys() - earlier == {file}
    run.end()


@on_ranks(4)
@pretend_large
def test_state_read_by_one_rank_is_unaffected_by_peer_edits_and_later_outer_steps(rank, n):
    run = Run().train(range(2))
    anchor = run.handle.state["diloco"]["anchor"]["2.weight"]
    expected = anchor.clone()
    if rank % 2:
        anchor.zero_()
    run.train([2, 3]).end()
    assert torch.equal(anchor, expected * (rank % 2 == 0))


@on_ranks(4)
@pretend_large
def test_state_tensor_referenced_by_only_one_rank_is_not_overwritten_by_later_outer_steps(rank, n):
    run, reference = Run().train(range(2)), Reference(2, 2).train(range(2))
    kept = [run.handle.state["diloco"]["anchor"]["2.weight"].view(-1)] if rank == 1 else []
    assert_state_is_whole(run.train(range(2, 6)), Reference(2, 2).train(range(6)))
    run.end()
    if kept:
        replicas.assert_close(kept, [reference.anchors[2]])


@on_ranks(4)
@pretend_large
def test_shared_diloco_state_reflects_weight_edits_between_attach_and_the_first_step(rank, n):
    run, model = Run(), replicas.build_model(width=WIDTH)
    for each in (run.module, model):
        each[2].weight.data[-1, -1] = 0.5
    with mock.patch.object(mirror, "_COMPARED_ELEMENTS", 100):
        assert_state_is_whole(run.train([0]), Reference(2, 2, model).train([0]))
    run.end()


@on_ranks(4, obstacle=("turned off", "map_offered_file"), failing=(0, 1))
@pretend_large
def test_node_falls_back_to_per_rank_state_copies_if_one_rank_cannot_use_shared_memory(rank, n, obstacle, failing):
    failure = mock.patch.object(shared_state, obstacle, side_effect=OSError(errno.EACCES, "not permitted"))
    if obstacle == "turned off":
        failure = mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="0")
    run = Run().train(range(2))
    with mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="1"), failure if rank == failing else nullcontext():
        assert_state_is_whole(run.train([2, 3]), Reference(2, 2).train(range(4)))
    assert {file is None for file in locate_entries(run)} == {rank < 2}
    run.end()


def test_mapping_shared_memory_raises_if_the_pid_and_descriptor_refer_to_another_file(monkeypatch):
    monkeypatch.delenv("PTCOLLECT_SHARED_MEMORY", raising=False)
    file, other = OfferedFile(1), OfferedFile(1)
    with pytest.raises(OSError, match="is not the memory file"):
        map_offered_file(b" ".join([*other.address.split()[:2], file.address.split()[2]]), 1, as_snapshot=False)
