"""Loads the compiled CPU kernels, if they were built, and runs them on torch's number of threads."""

from __future__ import annotations

import ctypes
import functools
import itertools
import os
import zlib
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import torch

_FOLDER = Path(__file__).parent
_REBUILD = "install ptcollect again with a C compiler on the PATH"
_OUT_OF_MEMORY = 1


def is_enabled() -> bool:
    """Return False if ``PTCOLLECT_KERNELS`` turns all fused kernels off."""
    return os.environ.get("PTCOLLECT_KERNELS", "").lower() not in ("0", "off", "false", "no")


def is_available() -> bool:
    """Return whether the CPU kernels are loaded and enabled."""
    return is_enabled() and not isinstance(_load_library(), str)


def describe_kernels() -> str:
    """Return which implementation CPU codecs use, and why if it is the eager one."""
    library = _load_library() if is_enabled() else "PTCOLLECT_KERNELS turns the kernels off"
    return f"eager PyTorch ({library})" if isinstance(library, str) else "fused C kernels"


@functools.cache
def _load_library() -> ctypes.CDLL | str:
    """Return the library, or the reason why there is none."""
    path = _FOLDER / "compiled.native.so"
    if not path.exists():
        return f"the kernels were not built; {_REBUILD}"
    try:
        library = ctypes.CDLL(str(path))  # its calls release the GIL
    except OSError as error:
        return f"the kernels did not load: {error}; {_REBUILD}"
    # In an editable install the sources can change under the library, and with them the layout of its arguments.
    checksum = zlib.crc32(b"".join(source.read_bytes() for source in sorted(_FOLDER.glob("*.[ch]"))))
    if library.ptcollect_checksum() % 2**32 != checksum:
        return f"the kernels were built from a different version of the source code; {_REBUILD}"
    return library


def declare(kind: type, names: str) -> list[tuple[str, Any]]:
    """Return ctypes ``_fields_`` entries of type `kind`, one for each of the space-separated `names`."""
    return [(name, kind) for name in names.split()]


def run_kernel(name: str, job: ctypes.Structure, count: int, grain: int) -> bool:
    """Run a kernel on `count` items, split among threads at multiples of `grain`; return whether its input was valid.

    Raises:
        MemoryError: the kernel could not allocate its scratch space.
    """
    kernel = getattr(_load_library(), f"ptcollect_{name}")

    def run_range(begin: int, end: int) -> int:
        return int(kernel(ctypes.byref(job), ctypes.c_int64(begin), ctypes.c_int64(end)))

    threads = min(torch.get_num_threads(), count // grain)
    if threads <= 1:
        status = run_range(0, count)
    else:
        grains = -(-count // grain)
        first, *rest = itertools.pairwise(min(count, grains * i // threads * grain) for i in range(threads + 1))
        futures = [_get_executor(os.getpid()).submit(run_range, *bounds) for bounds in rest]
        try:
            status = run_range(*first)
        finally:
            wait(futures)  # they hold raw pointers into the caller's tensors
        status = max(status, *(future.result() for future in futures))
    if status == _OUT_OF_MEMORY:
        raise MemoryError(f"the {name} kernel could not allocate its scratch space")
    return not status


@functools.cache
def _get_executor(pid: int) -> ThreadPoolExecutor:
    """Return the worker threads of a process; a forked child needs its own."""
    return ThreadPoolExecutor(os.cpu_count(), "ptcollect kernel")
