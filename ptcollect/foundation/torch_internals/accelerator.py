"""`torch.accelerator`, completed with the functions that torch 2.6 and 2.7 lack."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import torch

if not hasattr(torch, "accelerator"):  # pip accepts such a prerelease of 2.6
    raise ImportError(
        f"ptcollect needs torch.accelerator, which torch {torch.__version__} lacks, as in NVIDIA's images 24.11 and "
        "24.12; install torch 2.6.0 or newer, or use a newer image"
    )


def _find_accelerator(check_available: bool = False) -> torch.device | None:
    # torch 2.6 raises if there is no device. It also initializes the driver, which a forked child then cannot use.
    is_cuda_build = torch.backends.cuda.is_built()  # type: ignore[no-untyped-call]
    if is_cuda_build and not check_available:
        return torch.device("cuda")
    return torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None


@contextmanager
def _select_device(index: int | None) -> Iterator[None]:
    with torch.get_device_module(torch.accelerator.current_accelerator()).device(index):
        yield


accelerator: Any = torch.accelerator
"""Provides ``current_accelerator`` and ``device_index``."""
if not hasattr(accelerator, "device_index"):
    accelerator = SimpleNamespace(current_accelerator=_find_accelerator, device_index=_select_device)

# What `torch.cuda.device` calls on entry and on exit, without its five Python calls. Both ignore the index -1.
exchange_cuda_device: Callable[[int], int] = torch.cuda._exchange_device
restore_cuda_device: Callable[[int], int] = torch.cuda._maybe_exchange_device

FUTURES_USE_CURRENT_DEVICE = torch.__version__ < "2.11"
"""Whether completing a future of torch may create a CUDA context on the thread's current device."""


def is_in_bad_fork() -> bool:
    """Whether this process is a fork of one that had initialized the accelerator's driver, and so cannot use it."""
    device = accelerator.current_accelerator()
    return device is not None and bool(getattr(torch.get_device_module(device), "_is_in_bad_fork", bool)())
