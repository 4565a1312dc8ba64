"""Python binding of the CPU kernel that finds a tensor's k largest magnitudes (largest.c)."""

from __future__ import annotations

from ctypes import Structure, c_int64, c_void_p

import torch
from torch import Tensor

from ptcollect.kernels.dispatch import has_kernels
from ptcollect.kernels.library import run_kernel
from ptcollect.kernels.pool import allocate
from ptcollect.kernels.row import Segments


class _Largest(Structure):
    _fields_ = (("x", c_void_p), ("indices", c_void_p), ("numel", c_int64), ("k", c_int64), ("is_double", c_int64))


def try_largest(x: Tensor, k: int) -> Tensor | None:
    """Return the ascending indices of the `k` largest magnitudes of a flat tensor, or None without a kernel."""
    fits = x.is_cpu and x.dtype in (torch.float32, torch.float64) and 0 < k <= x.numel() < 2**32  # indices are uint32
    if not fits or not has_kernels(x.device) or Segments([x]).addresses is None:
        return None
    indices = allocate(k, torch.int64, x.device)
    run_kernel("largest", _Largest(x.data_ptr(), indices.data_ptr(), x.numel(), k, x.dtype == torch.float64), 1, 1)
    return indices
