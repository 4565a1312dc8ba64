"""The memory that ranks of one host share: an anonymous file for each rank, which all of them map.

A rank allocates only in its own file. It lends a tensor by naming its place and a flag; the borrower reads the tensor
there, and sets the flag when it has freed it. Files are sparse, so only the pages in use take memory.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.kernels.pool import Pool

_FILE_BYTES = 1 << 36
_FLAG_BYTES = 1 << 24  # at the start of each file


class Loan(NamedTuple):
    """Where a lent tensor lies."""

    owner: int
    """The rank whose file holds it. That is not the lender if the tensor is forwarded."""
    offset: int
    flag: int
    """An offset in the lender's file."""


def create_file() -> int:
    """Return the descriptor of a new memory file. It has no name, so it disappears with the last process."""
    file = os.memfd_create("ptcollect")
    os.fchmod(file, 0o600)
    os.ftruncate(file, _FILE_BYTES)
    return file


def map_file(file: int) -> mmap.mmap:
    """Map a file of `create_file`."""
    memory = mmap.mmap(file, _FILE_BYTES)
    with suppress(OSError):
        memory.madvise(mmap.MADV_DONTDUMP)  # a core dump would allocate every page
    return memory


class Arena(Pool):
    """One rank's view of the mapped `files` of all ranks."""

    def __init__(self, rank: int, files: Mapping[int, mmap.mmap]) -> None:
        super().__init__()
        self._rank, self._files, self._own = rank, files, files[rank]
        self._bases = {owner: _get_address(file) for owner, file in files.items()}
        self._end = _FLAG_BYTES
        self._emptied: defaultdict[int, list[memoryview]] = defaultdict(list)
        self._lent: dict[int, Tensor] = {}  # by flag
        self._free_flags: list[int] = []
        self._pid: int | None = os.getpid()

    def allocate_bytes(self, size: int) -> Tensor:
        """Return `size` uninitialized bytes that can be lent without a copy."""
        self.reclaim()
        return self.allocate(size, torch.uint8)

    def share(self, data: Tensor) -> Tensor:
        """Return `data` if it lies in shared memory, and otherwise a copy that does."""
        if self._find_owner(data.data_ptr()) is not None:
            return data
        shared = self.allocate_bytes(data.nbytes)
        ctypes.memmove(shared.data_ptr(), data.data_ptr(), data.nbytes)
        return shared

    def lend(self, shared: Tensor) -> Loan:
        """Keep a tensor of `share` alive until its borrower has freed it."""
        address, flag = shared.data_ptr(), self._free_flags.pop() if self._free_flags else len(self._lent)
        owner = self._find_owner(address)
        assert owner is not None  # noqa: S101
        self._own[flag], self._lent[flag] = 0, shared
        return Loan(owner, address - self._bases[owner], flag)

    def borrow(self, lender: int, loan: Loan, size: int) -> Tensor:
        """Return the `size` bytes of `loan` where they lie."""
        view = memoryview(self._files[loan.owner])[loan.offset : loan.offset + size]
        weakref.finalize(view, self._end_loan, lender, loan.flag).atexit = False
        return torch.frombuffer(view, dtype=torch.uint8)

    def reclaim(self) -> None:
        """Release the tensors whose borrowers have freed them."""
        own, lent = self._own, self._lent
        for flag in [flag for flag in lent if own[flag]]:
            del lent[flag]
            self._free_flags.append(flag)

    def freeze(self) -> None:
        """Stop giving memory back, here or to a lender: peers may still be reading what this rank has lent."""
        self._pid = None
        self._lent = {}  # the finalizers of these tensors would keep the arena alive for good

    @property
    def _is_frozen(self) -> bool:
        return self._pid != os.getpid()  # a forked child frees only its copies of the tensors

    def _find_owner(self, address: int) -> int | None:
        for owner, base in self._bases.items():
            if 0 <= address - base < _FILE_BYTES:
                return owner
        return None

    def _end_loan(self, lender: int, flag: int) -> None:
        if not self._is_frozen:
            self._files[lender][flag] = 1

    def _create_block(self, size: int) -> memoryview:
        if self._emptied[size]:
            return self._emptied[size].pop()
        if self._end + size > _FILE_BYTES:
            raise MemoryError(f"no shared memory for a packet of {size} bytes; set PTCOLLECT_SHARED_MEMORY=0")
        self._end += size
        return memoryview(self._own)[self._end - size : self._end]

    def _return_block(self, block: memoryview) -> None:
        if not self._is_frozen:
            super()._return_block(block)

    def _discard_block(self, block: memoryview) -> None:
        self._own.madvise(mmap.MADV_REMOVE, _get_address(block) - self._bases[self._rank], len(block))
        self._emptied[len(block)].append(block)


def _get_address(memory: mmap.mmap | memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))
