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


class Pool:
    """Hands out blocks of private memory. A subclass may take them from elsewhere."""

    def __init__(self) -> None:
        # Finalizers run on any thread and inside any allocation, so a lock could deadlock. Dict operations are atomic.
        self._idle: dict[tuple[int, int], memoryview] = {}  # by size and ticket, the longest idle first
        self._tickets = itertools.count()

    def allocate(self, numel: int, dtype: torch.dtype) -> Tensor:
        """Return an uninitialized flat tensor whose storage has exactly its size."""
        block = self._take_block(numel * dtype.itemsize)
        lease = memoryview(block)
        weakref.finalize(lease, self._return_block, block).atexit = False
        return torch.frombuffer(lease, dtype=dtype, count=numel)

    def _take_block(self, size: int) -> memoryview:
        step = max(1 << (size.bit_length() - 4), mmap.PAGESIZE)
        size += -size % step  # eight sizes per power of two, so that similar buffers share blocks
        for key in reversed(self._idle.copy()):  # the latest is the likeliest to be in a cache
            if key[0] == size and (block := self._idle.pop(key, None)) is not None:
                return block
        return self._create_block(size)

    def _return_block(self, block: memoryview) -> None:
        if len(block) > MAX_IDLE_BYTES:
            self._discard_block(block)
            return
        self._idle[len(block), next(self._tickets)] = block
        blocks = self._idle.copy()
        excess = sum(map(len, blocks.values())) - MAX_IDLE_BYTES
        for key in blocks:
            if excess <= 0:
                break
            if (oldest := self._idle.pop(key, None)) is not None:
                excess -= len(oldest)
                self._discard_block(oldest)

    def _create_block(self, size: int) -> memoryview:
        try:
            block = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)  # private: a forked child must not share it
        except OSError as error:
            raise MemoryError(f"cannot allocate a buffer of {size} bytes: {error}") from None
        with suppress(AttributeError, OSError):  # Linux only
            block.madvise(mmap.MADV_HUGEPAGE)
        return memoryview(block)

    def _discard_block(self, block: memoryview) -> None:
        """Give a block back to the operating system; private memory is unmapped with its last reference."""


_pool = Pool()


def allocate(numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return an uninitialized flat tensor whose storage has exactly its size."""
    if numel * dtype.itemsize < MIN_BYTES or device.type != "cpu" or is_tracing():
        return torch.empty(numel, dtype=dtype, device=device)
    return _pool.allocate(numel, dtype)
