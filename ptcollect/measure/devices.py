"""The device and backend that a training job would use, and a clock that waits for the device."""

from __future__ import annotations

import os
import time
from typing import Any, cast

import torch
import torch.distributed as dist

from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.foundation.torch_internals.accelerator import accelerator

CPU = torch.device("cpu")
UNUSED_GPU_FIX = (
    "several ranks would share a GPU, so the CPU was used; give each rank its own GPU, or pass --device cpu if the "
    "job trains on CPUs"
)


def select_device(name: str, backend: str) -> tuple[torch.device, str]:
    """Make this rank's device current, and return it with its backend.

    An empty `name` selects the GPU if this rank sees one for every local rank. An empty `backend` selects
    torch's default.

    Raises:
        ValueError: the device or the backend is not available.
    """
    available = None if name == "cpu" else accelerator.current_accelerator(check_available=True)
    if available is not None and not name:
        name = find_gpu_type() if _sees_enough_gpus() else "cpu"
    device = CPU
    if name not in ("", "cpu"):
        if available is None or name != available.type:
            raise ValueError(f"--device: expected cpu{f' or {available.type}' if available else ''} here, got {name!r}")
        device = torch.device(name, _choose_index())
        torch.accelerator.set_device_index(device)
    backend = backend or dist.get_default_backend_for_device(device)
    if not all(dist.is_backend_available(part.rpartition(":")[2]) for part in backend.split(",")):
        raise ValueError(f"--backend: this build of torch has no {backend!r}; leave the option out for the default")
    return device, backend


def find_gpu_type() -> str:
    """Return the device type of the GPUs that this process sees; "" if it sees none."""
    available = accelerator.current_accelerator(check_available=True)
    return available.type if available is not None and available.type in ("cuda", "xpu") else ""


def agree_on_device_type(store: Any, rank: int, size: int, timeout: float) -> str:
    """Return the type of the GPUs if each rank has its own, and otherwise "cpu". All ranks must call this.

    Slurm can show each task only its own GPU. Only the UUIDs tell that from one GPU that all local ranks share.
    """
    kind = find_gpu_type()
    properties = torch.get_device_module(kind).get_device_properties(_choose_index()) if kind else None
    uuid = str(getattr(properties, "uuid", ""))  # older releases have none for XPUs
    rendezvous = Rendezvous(store, rank, [f"rank {each}" for each in range(size)], timeout, lambda: False)
    if not kind or _sees_enough_gpus():
        rendezvous.publish("gpus", uuid)  # the ranks of another host may wait for it
        return kind or "cpu"
    try:
        uuids = rendezvous.gather("gpus", uuid)
    except RuntimeError:  # a rank is missing, which the caller's own rendezvous reports
        return kind
    return kind if all(uuids) and len(set(uuids)) == size else "cpu"


def _sees_enough_gpus() -> bool:
    return torch.accelerator.device_count() >= int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def _choose_index() -> int:
    return int(os.environ.get("LOCAL_RANK", "0")) % torch.accelerator.device_count()


def get_device_id(device: torch.device | str) -> torch.device | None:
    """Return the ``device_id`` of a group for `device`. Without it, nccl2 guesses a GPU from the rank."""
    device = torch.device(device)
    # On that release it selects the non-blocking mode, in which NCCL 2.26 can hang (pytorch#153960).
    may_hang = torch.__version__.startswith("2.7.0")
    return device if device.type == "cuda" and not may_hang else None


def wait_for_ranks(device: torch.device) -> None:
    """Run a barrier of the default group on `device`, which torch would otherwise guess."""
    index = cast("int | None", device.index)  # torch annotates it as int
    dist.barrier(device_ids=None if index is None else [index])


def read_clock(device: torch.device) -> float:
    """Return `time.perf_counter` once the work queued in the device's current stream has finished."""
    if device.type != "cpu":
        torch.accelerator.current_stream(device).synchronize()
    return time.perf_counter()
