"""Python bindings of the fused CPU kernels that update gossip's error-feedback state (estimates.c)."""

from __future__ import annotations

from collections.abc import Sequence
from ctypes import c_void_p

import torch
from torch import Tensor, float32, float64

from ptcollect.kernels.dispatch import has_kernels
from ptcollect.kernels.library import run_kernel
from ptcollect.kernels.pool import allocate
from ptcollect.kernels.row import Segments

_GRAIN = 1 << 18  # elements that are worth a thread
_MIN_NUMEL = 1 << 14  # below this, the eager code is done before the operands are checked


def try_subtract(x: Tensor, estimate: Tensor) -> list[Tensor] | None:
    """Return ``[x - estimate]`` in float64, or None without a kernel."""
    return _try_elementwise("subtract_estimate", x, [(estimate, float32)], [float64])


def try_advance(x: Tensor, estimate: Tensor, pull: Tensor, mixed: Tensor, dropped: Tensor) -> list[Tensor] | None:
    """Advance gossip's error-feedback state with the fused CPU kernel; see transforms/estimates.py.

    Returns the float32 result and the updated `estimate` and `pull`, or None if no kernel applies.
    """
    operands = [(estimate, float32), (pull, float64), (mixed, float64), (dropped, float64)]
    return _try_elementwise("advance_estimate", x, operands, [float32, float32, float64])


def _try_elementwise(
    name: str, x: Tensor, operands: Sequence[tuple[Tensor, torch.dtype]], dtypes: Sequence[torch.dtype]
) -> list[Tensor] | None:
    """Run the C kernel `name` on `x` and `operands`; return new outputs of `dtypes`, or None if it does not apply."""
    if x.numel() < _MIN_NUMEL or not x.is_cpu or x.dtype not in (float32, torch.bfloat16) or not has_kernels(x.device):
        return None
    if not all(each.is_cpu and each.dtype == dtype and each.shape == x.shape for each, dtype in operands):
        return None
    inputs = [x.float().contiguous(), *(each.contiguous() for each, _ in operands)]
    if any(Segments([each]).addresses is None for each in inputs):
        return None
    outputs = [allocate(x.numel(), dtype, x.device).view(x.shape) for dtype in dtypes]
    addresses = [each.data_ptr() for each in inputs + outputs]
    run_kernel(name, (c_void_p * len(addresses))(*addresses), x.numel(), _GRAIN)  # type: ignore[arg-type]  # same layout
    return outputs
