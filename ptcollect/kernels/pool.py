"""Reuses large CPU buffers, because the page faults of fresh memory cost more than encoding into it.

A block returns to the pool when the last tensor over it is freed, so no live tensor can ever be overwritten. Devices
have caching allocators of their own.
"""

from __future__ import annotations

import itertools
import mmap
import weakref
from contextlib import suppress

import torch
from torch import Tensor

from ptcollect.torch_internals import is_tracing

MIN_BYTES = 128 << 10
"""Smaller buffers come from torch's allocator, which reuses them already."""

MAX_IDLE_BYTES = 256 << 20
"""Beyond this, the blocks that have been idle longest go back to the operating system."""

# Finalizers run on any thread and inside any allocation, so a lock could deadlock. Each dict operation is atomic.
_idle: dict[int, mmap.mmap] = {}
_tickets = itertools.count()


def allocate(numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialized flat tensor whose storage has exactly its size."""
    size = numel * dtype.itemsize
    if size < MIN_BYTES or device.type != "cpu" or is_tracing():
        return torch.empty(numel, dtype=dtype, device=device)
    block = _take_block(size)
    lease = memoryview(block)
    weakref.finalize(lease, _return_block, block).atexit = False
    return torch.frombuffer(lease, dtype=dtype, count=numel)


def _take_block(size: int) -> mmap.mmap:
    step = 1 << (size.bit_length() - 4)
    size += -size % step  # eight sizes per power of two, so that similar buffers share blocks
    for ticket, block in reversed(_idle.copy().items()):  # the latest is the likeliest to be in a cache
        if len(block) == size and _idle.pop(ticket, None) is block:
            return block
    try:
        block = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)  # private: a forked child must not share it
    except OSError as error:
        raise MemoryError(f"cannot allocate a buffer of {size} bytes: {error}") from None
    with suppress(AttributeError, OSError):  # Linux only
        block.madvise(mmap.MADV_HUGEPAGE)
    return block


def _return_block(block: mmap.mmap) -> None:
    if len(block) > MAX_IDLE_BYTES:
        return
    _idle[next(_tickets)] = block
    blocks = _idle.copy()
    excess = sum(map(len, blocks.values())) - MAX_IDLE_BYTES
    for ticket in blocks:
        if excess <= 0:
            break
        excess -= len(_idle.pop(ticket, b""))
