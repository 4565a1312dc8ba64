"""`Arena`: allocates a rank's packets in shared memory, and tracks the packets that it lends to or borrows from peers.

A rank lends a tensor by naming its offset in the group's file. The borrower reads the tensor there, and returns the
loan when it has freed it.
"""

from __future__ import annotations

import ctypes
import itertools
import mmap
import os
import threading
from collections import defaultdict, deque
from contextlib import suppress
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.interpreters.runtime.transports.memory_file import (
    FIRST_SEGMENT_BYTES,
    REGION_BYTES,
    find_segment,
    get_address,
    map_segment,
)
from ptcollect.interpreters.runtime.transports.transport import CPU, TransportError
from ptcollect.kernels import pool
from ptcollect.kernels.pool import Lease, Pool, lease_block

_ADVICE = "set PTCOLLECT_SHARED_MEMORY=0 to disable the shared memory transport"


class Loan(NamedTuple):
    """A reference to a tensor in shared memory that a peer may read in place."""

    offset: int
    """Where it lies in the file. That is outside the lender's region if the tensor is forwarded."""
    number: int
    """An id that is unique among the lender's loans."""


class Arena(Pool):
    """One rank's allocator in its group's shared-memory `file`. It holds a duplicate descriptor until it is closed."""

    def __init__(self, rank: int, file: int) -> None:
        super().__init__()
        self._end, self._limit = rank * REGION_BYTES + FIRST_SEGMENT_BYTES, (rank + 1) * REGION_BYTES
        first = find_segment(self._end)
        self._mappings = {first: map_segment(file, first)}  # now, while the group can still fall back
        self._addresses = {get_address(self._mappings[first]): first}
        self._emptied: defaultdict[int, list[memoryview]] = defaultdict(list)
        self._lent: dict[int, Tensor] = {}
        self._numbers = itertools.count()
        self._freed: defaultdict[int, deque[Lease]] = defaultdict(deque)  # by lender
        self._lock = threading.RLock()  # a thread that reads notices maps segments too, and any thread may close
        self._file: int | None = os.dup(file)

    def allocate_bytes(self, size: int) -> Tensor:
        """Allocate `size` uninitialized bytes in shared memory, which peers can read without a copy."""
        with self._lock:
            if self._file is None:  # another thread has ended the call, which its next exchange reports
                return torch.empty(size, dtype=torch.uint8, device=CPU)
            return self.allocate(size, torch.uint8)

    def share(self, data: Tensor) -> Tensor:
        """Return `data` if it lies in shared memory, and otherwise a copy that does."""
        if self._find_offset(data.data_ptr()) is not None:
            return data
        shared = self.allocate_bytes(data.nbytes)
        ctypes.memmove(shared.data_ptr(), data.data_ptr(), data.nbytes)
        return shared

    def lend(self, shared: Tensor) -> Loan:
        """Return a `Loan` by which a peer can read `shared`, a result of `share`. The tensor lives until `end_loan`."""
        with self._lock:
            self._get_file()
            offset, number = self._find_offset(shared.data_ptr()), next(self._numbers)
            assert offset is not None  # noqa: S101
            self._lent[number] = shared
        return Loan(offset, number)

    def borrow(self, lender: int, loan: Loan, size: int) -> Tensor:
        """Return a zero-copy tensor over the `size` bytes of shared memory that `loan` refers to."""
        buffer = lease_block(self._view(loan.offset, size), self._freed[lender].append, loan.number)
        return torch.frombuffer(buffer, dtype=torch.uint8)

    def list_freed_lenders(self, size: int) -> list[int]:
        """Return the peers from which this rank has borrowed, and since freed, a block of at least `size` bytes."""
        queues = self._freed.copy().items()
        return [lender for lender, freed in queues if freed and any(len(each.block) >= size for each in list(freed))]

    def pop_freed(self, lender: int, most: int) -> list[int]:
        """Remove and return the ids of up to `most` blocks that this rank has borrowed from `lender` and freed."""
        freed = self._freed[lender]
        return [freed.popleft().label for _ in range(min(most, len(freed)))]

    def end_loan(self, number: int) -> None:
        """Release the shared-memory tensor with the id `number`, which a peer has finished reading."""
        with self._lock:
            self._lent.pop(number, None)
            self.trim(pool.MAX_IDLE_BYTES)

    def close(self) -> None:
        """Close the shared-memory file, and unmap the memory that no tensor uses.

        Blocks that were shared with peers keep their contents, because a peer may still be reading them.
        """
        with self._lock:
            if self._file is None:
                return
            os.close(self._file)
            self._file = None
            self._lent.clear()
            for leases in (*self._idle.values(), *self._freed.values()):
                leases.clear()  # a tensor that is still in use keeps its queue alive
            for table in (self._idle, self._freed, self._emptied, self._mappings, self._addresses):
                table.clear()

    def _get_file(self) -> int:
        if self._file is None:
            raise TransportError("the connection is already closed")
        return self._file

    def _find_offset(self, address: int) -> int | None:
        with self._lock:
            for start, segment in self._addresses.items():
                if 0 <= address - start < len(segment):
                    return segment[address - start]
        return None

    def _view(self, offset: int, size: int) -> memoryview:
        segment = find_segment(offset)
        with self._lock:
            if segment not in self._mappings:
                try:
                    self._mappings[segment] = map_segment(self._get_file(), segment)
                except OSError as error:
                    raise MemoryError(f"cannot map {len(segment)} bytes of shared memory: {error}; {_ADVICE}") from None
                self._addresses[get_address(self._mappings[segment])] = segment
            start = offset - segment.start
            return memoryview(self._mappings[segment])[start : start + size]

    def _create_queue(self, size: int) -> deque[Lease]:
        return deque()  # a block that is merely dropped would keep its pages

    def _create_block(self, size: int) -> memoryview:
        if self._emptied[size]:
            return self._emptied[size].pop()
        offset = self._end
        while offset < self._limit and offset + size > find_segment(offset).stop:
            offset = find_segment(offset).stop
        if offset == self._limit:
            raise MemoryError(f"not enough shared memory for a message of {size} bytes; {_ADVICE}")
        block, self._end = self._view(offset, size), offset + size
        return block

    def _discard_block(self, block: memoryview) -> None:
        memory = block.obj
        assert isinstance(memory, mmap.mmap)  # noqa: S101
        with suppress(OSError):  # gVisor refuses; the block then keeps its pages for its next use
            memory.madvise(mmap.MADV_REMOVE, get_address(block) - get_address(memory), len(block))
        self._emptied[len(block)].append(block)
