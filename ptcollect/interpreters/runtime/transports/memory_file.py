"""Anonymous files through which the ranks of one host share memory.

The file for packets is sparse, and each rank allocates in a region of its own. A region consists of segments that
double in size, and a process maps a segment when it first needs it. So memory and address space follow the traffic.

The files are closed to other users, do not use /dev/shm, and are released when the last rank ends.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import secrets
import sys
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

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
