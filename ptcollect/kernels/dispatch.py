"""Checks the operands of a hop and runs its fused kernel. Where there is none, the caller runs the eager code."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeAlias

import torch
from torch import Tensor

from ptcollect.kernels import cpu, library
from ptcollect.kernels.hop import Format, Hop, Kind, check_packet, check_rows
from ptcollect.kernels.pool import allocate
from ptcollect.kernels.row import Row, are_addressable
from ptcollect.torch_internals import is_tracing

Kernel: TypeAlias = Callable[[Format, Hop, Tensor | None], None]
"""Runs a hop into the given packet. Without a packet it encodes nothing, and `out` gets the sum itself."""


def try_hop(form: Format | None, hop: Hop) -> Tensor | None:
    """Run `hop` and return its packet, or do nothing and return None."""
    if form is None or (kernel := _find_kernel(form, hop)) is None:
        return None
    packet = allocate(form.count_bytes(hop.x.numel), torch.uint8, hop.x.segments.device)
    kernel(form, hop, packet)
    return packet


def try_encode(form: Format | None, x: Tensor) -> Tensor | None:
    """Return the packet of `x`, or None."""
    return None if form is None or not x.is_contiguous() else try_hop(form, Hop(Row.over(x), x.dtype))


def try_accumulate(
    form: Format | None, packet: Tensor, into: Row | Tensor, dtype: torch.dtype, keep: float, alpha: float
) -> bool:
    """Compute ``into = keep * into + alpha * decode(packet)`` in `dtype`, or do nothing and return False."""
    if form is None or (isinstance(into, Tensor) and not into.is_contiguous()):
        return False
    row = into if isinstance(into, Row) else Row.over(into)
    hop = Hop(row, dtype, received=packet, keep=keep, alpha=alpha, out=row)
    if (kernel := _find_kernel(form, hop)) is None:
        return False
    kernel(form, hop, None)
    return True


def has_kernels(device: torch.device) -> bool:
    """Return whether fused kernels may run on `device` now."""
    return not is_tracing() and device.type == "cpu" and library.is_available()


def _find_kernel(form: Format, hop: Hop) -> Kernel | None:
    device = hop.x.segments.device
    if hop.dtype != torch.float32 or hop.x.numel <= 0 or not has_kernels(device) or not _accepts_operands(form, hop):
        return None
    return cpu.run_hop


def _accepts_operands(form: Format, hop: Hop) -> bool:
    """Return whether a kernel can take every pointer of `hop`; raise a ValueError for a wrong size."""
    check_rows(hop)
    device, packet, is_cast = hop.x.segments.device, hop.received, form.kind >= Kind.BF16
    if packet is not None:
        check_packet(packet, form.count_bytes(hop.x.numel), hop.x.numel)
        if packet.device != device or not are_addressable([packet]) or packet.data_ptr() % (2 if is_cast else 4):
            return False
    # torch may fuse the multiply-add of a cast, so the bits are only defined where the product is exact.
    if is_cast and not (_is_exact_factor(hop.alpha, 16) and _is_exact_factor(form.scale, 64)):
        return False
    for row, dtypes in ((hop.x, _LEAVES), (hop.out, _LEAVES), (hop.carried, _RESIDUALS), (hop.residual, _RESIDUALS)):
        if row is not None:
            segments = row.segments
            if segments.dtype not in dtypes or segments.device != device or segments.addresses is None:
                return False
    return True


_LEAVES = (torch.float32, torch.bfloat16)
_RESIDUALS = (torch.float32,)


def _is_exact_factor(factor: float, max_exponent: int) -> bool:
    mantissa, exponent = math.frexp(factor)
    return abs(mantissa) == 0.5 and abs(exponent) < max_exponent
