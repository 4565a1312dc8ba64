"""Prevents and explains failures of NCCL that no peer has caused, such as a lack of memory.

Without P2P, NCCL 2.30's connections for ptcollect can take 116 MB of /dev/shm on 2 GPUs and 1.4 GB on 8, against 39 and
154 MB for DDP. Docker's default is 64 MB.
"""

from __future__ import annotations

import re
from contextlib import suppress

import torch

from ptcollect.foundation.leaves.events import is_capturing, select_device

_FIXES = {
    r"out of memory|Failed to CUDA c?alloc": (
        "NCCL allocates its buffers outside torch's allocator, so free some GPU memory, for example with a smaller "
        "batch"
    ),
    r"creating shared memory segment|failed to extend /dev/shm": (
        "NCCL needs more space in /dev/shm; in Docker, raise --shm-size or pass --ipc=host"
    ),
    # Azure's image for PCIe A100s sets the variable (nccl#1008).
    r"XML Import Channel": (
        "NCCL_GRAPH_FILE fits only communicators with all GPUs of a node, so remove it from the environment, "
        "/etc/nccl.conf and ~/.nccl.conf"
    ),
    r"unhandled cuda error|invalid usage|invalid argument \(run with": "set NCCL_DEBUG=WARN for details",
}


def release_cached_memory(device: torch.device) -> None:
    """Empty torch's cache before NCCL connects, because NCCL allocates outside it and the cache may fill the GPU.

    This waits for the device, so call it only for a new communicator or new connections.
    """
    if device.type != "cuda":
        return
    # Older releases of torch raise while any thread allocates from a private memory pool.
    with select_device(device), suppress(RuntimeError):
        if not is_capturing():
            torch.cuda.empty_cache()


def find_local_fix(error: Exception) -> str | None:
    """Return the fix for an error of NCCL whose cause is on this rank, or None for any other error."""
    text = str(error)
    fixes = (fix for pattern, fix in _FIXES.items() if re.search(pattern, text, re.IGNORECASE))
    return next(fixes, None) if "NCCL" in text else None
