"""`Arena`: allocates a rank's packets in shared memory, and tracks the packets that it lends to or borrows from peers.

A rank lends a tensor by naming its offset in the group's file. The borrower reads the tensor there, and returns the
loan when it has freed it.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import mmap
import os
import secrets
import sys
import threading
import weakref
from collections import defaultdict, deque
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.engine.distributed.transports.transport import CPU, TransportError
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


# Anonymous files through which the ranks of one host share memory.
#
# The file for packets is sparse, and each rank allocates in a region of its own. A region consists of segments that
# double in size, and a process maps a segment when it first needs it. So memory and address space follow the traffic.
#
# The files are closed to other users, do not use /dev/shm, and are released when the last rank ends.


REGION_BYTES = 1 << 36
FIRST_SEGMENT_BYTES = 1 << 20

_MAP_FIXED = 0x10
_MFD_CLOEXEC = 0x1


def check_sharing_allowed() -> None:
    """Raise an OSError if the environment or the platform rules out shared memory."""
    if os.environ.get("PTCOLLECT_SHARED_MEMORY", "").lower() in ("0", "off", "false", "no"):
        raise OSError("PTCOLLECT_SHARED_MEMORY turns it off")
    if sys.platform != "linux":
        raise OSError("it needs Linux")


def create_file(ranks: int, label: str = "ptcollect") -> int:
    """Return the descriptor of a new memory file. It has no path, so it disappears with the last process."""
    with ExitStack() as on_failure:
        file = _create_memfd(label)
        on_failure.callback(os.close, file)
        os.fchmod(file, 0o600)
        os.ftruncate(file, ranks * REGION_BYTES)
        on_failure.pop_all()
    return file


class OfferedFile:
    """A memory file that this user's processes can map by its `address`, for as long as this object lives."""

    def __init__(self, ranks: int) -> None:
        check_sharing_allowed()
        label = f"ptcollect-{secrets.token_hex(16)}"
        self._file = create_file(ranks, label)
        weakref.finalize(self, os.close, self._file)
        self.address = f"{os.getpid()} {self._file} {label}".encode()

    def has_snapshots(self) -> bool:
        """Return whether any process, including a forked one, still maps this file as a snapshot."""
        import fcntl  # not on Windows

        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(self._file, fcntl.LOCK_UN)
        return False


def map_offered_file(address: bytes, size: int, *, as_snapshot: bool) -> mmap.mmap:
    """Map the start of an `OfferedFile`. A snapshot is copy-on-write, and holds a shared lock while it is mapped.

    Raises:
        OSError: sharing is turned off, or the file is on another host or in another container.
    """
    check_sharing_allowed()
    import fcntl  # not on Windows

    process, descriptor, label = address.decode().split()
    path = Path(f"/proc/{process}/fd/{descriptor}")
    if not str(path.readlink()).startswith(f"/memfd:{label} "):
        raise OSError(f"{path} is not the memory file {label} of the peer, which may run in another container")
    with path.open("r+b") as file:
        if as_snapshot:
            fcntl.flock(file, fcntl.LOCK_SH)
        return mmap.mmap(file.fileno(), max(size, 1), access=mmap.ACCESS_COPY if as_snapshot else mmap.ACCESS_WRITE)


def find_segment(offset: int) -> range:
    """Return the byte range of the shared-memory file's segment that contains `offset`.

    Segments double in size: each covers bytes ``2**k`` up to ``2**(k + 1)`` of one rank's region of the file.
    """
    size = 1 << (offset % REGION_BYTES).bit_length() - 1
    start = offset - offset % size
    return range(start, start + size)


def map_segment(file: int, segment: range) -> mmap.mmap:
    """Map a segment of `file`.

    Python would keep a duplicate of the descriptor for each mapping, so the file is mapped over anonymous memory.
    """
    memory = mmap.mmap(-1, len(segment))
    address, access = get_address(memory), mmap.PROT_READ | mmap.PROT_WRITE
    if _load_mmap()(address, len(segment), access, mmap.MAP_SHARED | _MAP_FIXED, file, segment.start) != address:
        memory.close()
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with suppress(OSError):
        memory.madvise(mmap.MADV_DONTDUMP)  # a core dump would allocate every page
    return memory


def get_address(memory: mmap.mmap | memoryview) -> int:
    """Return the address of the first byte of `memory`."""
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def _create_memfd(name: str) -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    # A Python built against a glibc before 2.27, such as conda-forge's, lacks the function even where libc has it.
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "memfd_create"):
        raise OSError("the C library has no memfd_create")
    file: int = libc.memfd_create(name.encode(), _MFD_CLOEXEC)
    if file < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return file


@functools.cache
def _load_mmap() -> Any:
    pointer, number = ctypes.c_void_p, ctypes.c_int
    signature = ctypes.CFUNCTYPE(
        pointer, pointer, ctypes.c_size_t, number, number, number, ctypes.c_int64, use_errno=True
    )
    return signature(("mmap", ctypes.CDLL(None)))
