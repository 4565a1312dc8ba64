"""Join the slices of a state in shared memory, so that the ranks of a node need only one whole copy.

Each rank writes its slices into memory files that all of them map copy-on-write, so an edit stays private. The entries
are spread over one file per rank, because Linux lets only one process at a time write to a file.
"""

from __future__ import annotations

import ctypes
import math
import mmap
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import BinaryIO

import torch
from torch import Tensor

from ptcollect.foundation.leaves.pinned import copy_to_host
from ptcollect.foundation.state.slices import Keys, Slice
from ptcollect.interpreters.runtime.transports.memory_file import offer_file, open_offered_file
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import any_rank, for_control, gather_bytes

_ALIGNMENT = 64
_NO_FILE = b"none"


async def join_in_shared_memory(
    entries: Mapping[Keys, Tensor], slices: Mapping[str, Slice], twins: Context
) -> dict[Keys, Tensor]:
    """Return the whole `entries`, given this rank's `slices`. If any rank cannot share memory, all return ``{}``."""
    (axis,) = twins.axes
    comm = for_control(twins, axis, "memory files")
    with ExitStack() as files:
        address = _NO_FILE
        with suppress(OSError):
            address = files.enter_context(offer_file())
        addresses = await gather_bytes(address, comm)
        joined: dict[Keys, Tensor] = {}
        has_failed = _NO_FILE in addresses
        try:
            for index in () if has_failed else (*range(comm.rank, comm.size), *range(comm.rank)):
                assigned = {keys: entries[keys] for keys in sorted(entries)[index :: comm.size]}
                with open_offered_file(addresses[index]) as file:
                    joined |= _write_slices(file, assigned, slices)
        except OSError:
            has_failed = True
        # This vote also waits until all slices are written.
        return {} if await any_rank(has_failed, twins) else joined


def _write_slices(file: BinaryIO, entries: Mapping[Keys, Tensor], slices: Mapping[str, Slice]) -> dict[Keys, Tensor]:
    """Write this rank's slices of `entries` to `file`, and return views of the whole entries in it."""
    sizes = {keys: math.prod(slices[keys[-1]].shape) * x.itemsize for keys, x in entries.items()}
    memory = mmap.mmap(file.fileno(), sum(sizes.values()) + _ALIGNMENT * (len(sizes) + 1), access=mmap.ACCESS_COPY)
    views, offset = {}, 0
    for keys, size in sizes.items():
        x, place = entries[keys].contiguous(), slices[keys[-1]]
        x = x if x.is_cpu else copy_to_host([x])[0]
        file.seek(offset + place.start * x.itemsize)
        file.write((ctypes.c_char * x.nbytes).from_address(x.data_ptr()))  # NumPy may not be installed
        flat = torch.frombuffer(memory, dtype=x.dtype, count=size // x.itemsize, offset=offset) if size else x
        views[keys] = flat.view(place.shape)
        offset += size + -size % _ALIGNMENT
    return views
