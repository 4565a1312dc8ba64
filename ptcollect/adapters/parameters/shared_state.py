"""Assemble DiLoCo's state, which is sharded across the ranks of a node, into one full copy in shared memory.

Each rank writes its shards into one memory file, and reads the file copy-on-write, so that its edits stay private.
Page faults make writing a new file several times slower, so the file is reused unless a tensor still refers to it.
"""

from __future__ import annotations

import math
import mmap
from collections.abc import Mapping
from contextlib import suppress
from itertools import accumulate

import torch
from torch import Tensor

from ptcollect.engine.distributed.transports.arena import OfferedFile, map_offered_file
from ptcollect.foundation.leaves.pinned import copy_to_host
from ptcollect.foundation.state.slices import Keys, Slice
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import any_rank, gather_bytes, make_control_comm

_ALIGNMENT = 64
_NO_FILE = b"none"


class SharedState:
    """This rank's access to the memory file of its node, which the node's first rank creates."""

    def __init__(self) -> None:
        self._file: OfferedFile | None = None
        self._writable: dict[tuple[bytes, int], mmap.mmap] = {}
        """The current mapping, by the file's address and the mapped size."""

    async def join_slices(
        self, entries: Mapping[Keys, Tensor], slices: Mapping[str, Slice], twins: Context
    ) -> dict[Keys, Tensor]:
        """Assemble full state tensors in shared memory from the slices that the ranks of this node hold.

        `entries` has this rank's values, and `slices` their positions. Return the full tensors, or ``{}`` on all ranks
        if any of them cannot share memory.
        """
        (axis,) = twins.axes
        comm, address, joined = make_control_comm(twins, axis, "memory file"), _NO_FILE, {}
        await any_rank(False, twins)  # waits until all have released the previous result
        if comm.rank == 0:
            with suppress(OSError):
                if self._file is None or self._file.has_snapshots():
                    self._file = OfferedFile(comm.size)
                address = self._file.address
        address, *_ = await gather_bytes(address, comm)
        if address != _NO_FILE:
            with suppress(OSError):
                joined = self._write_slices(address, dict(sorted(entries.items())), slices)
        if await any_rank(not joined, twins):  # also waits until all slices are written
            self._file, self._writable = None, {}
            return {}
        return joined

    def _write_slices(
        self, address: bytes, entries: Mapping[Keys, Tensor], slices: Mapping[str, Slice]
    ) -> dict[Keys, Tensor]:
        """Write this rank's slices of `entries` to the file, and return copy-on-write views of the whole entries."""
        sizes = [math.prod(slices[keys[-1]].shape) * entry.itemsize for keys, entry in entries.items()]
        *offsets, total = accumulate((size + -size % _ALIGNMENT for size in sizes), initial=0)
        if (address, total) not in self._writable:
            self._writable = {(address, total): map_offered_file(address, total, as_snapshot=False)}
        snapshot = map_offered_file(address, total, as_snapshot=True)
        views, targets = {}, []
        for (keys, entry), offset in zip(entries.items(), offsets, strict=True):
            shape, start, stop = slices[keys[-1]]
            views[keys] = _view_memory(snapshot, offset, math.prod(shape), entry.dtype).view(shape)
            targets.append(_view_memory(self._writable[address, total], offset, stop, entry.dtype)[start:])
        copy_to_host(list(entries.values()), out=targets)
        return views


def _view_memory(memory: mmap.mmap, offset: int, numel: int, dtype: torch.dtype) -> Tensor:
    """Return a tensor whose storage is only that part of `memory`, because ``torch.save`` writes whole storages."""
    if not numel:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(memory, dtype=dtype, count=numel, offset=offset)
