"""In-place arithmetic on flat tensors for the eager codecs, in pieces that stay in a CPU's cache."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtypes import make_divisor
from ptcollect.foundation.leaves.finite import all_finite

STEP = 1 << 19  # elements worked on at a time: 2 MiB of float32 stay in a cache, and calls cost little beside it


def accumulate(numbers: Tensor, into: Tensor, keep: float, alpha: float) -> None:
    """``into = keep * into + alpha * numbers`` in blocks that stay in cache, so that memory is passed over once."""
    if keep == 0:
        into.copy_(numbers)
        if alpha != 1:
            into.mul_(alpha)
        return
    if numbers.dtype == into.dtype and (keep == 1 or into.numel() <= STEP):
        (into if keep == 1 else into.mul_(keep)).add_(numbers, alpha=alpha if alpha != 1 else 1)  # ints: no float
        return
    # Mixed dtypes make torch convert the operand first; here that copy is small, and into the same place each time.
    # A device converts inside its kernel, except for float8.
    step, direct = get_step(into), numbers.dtype == into.dtype or (not into.is_cpu and numbers.itemsize > 1)
    scratch = None if direct else into.new_empty(min(into.numel(), step))
    for block, part in zip(parts(into, step), parts(numbers, step), strict=True):
        if keep != 1:
            block.mul_(keep)
        operand = part if scratch is None else scratch[: len(part)].copy_(part)
        block.add_(operand, alpha=alpha if alpha != 1 else 1)  # ints: no float


def add_residual(numbers: Tensor, x: Tensor, into: Tensor, keep: float, alpha: float) -> None:
    """``into = keep * into + alpha * (x - numbers)`` in blocks that stay in cache."""
    step = get_step(x)
    scratch = x.new_empty(min(x.numel(), step))
    for part, original, target in zip(parts(numbers, step), parts(x, step), parts(into, step), strict=True):
        record_block_residual(scratch[: len(part)].copy_(part), original, target, keep, alpha)


def record_block_residual(decoded: Tensor, x: Tensor, into: Tensor, keep: float, alpha: float) -> None:
    """Accumulate the compression error of `x`: ``into = keep * into + alpha * (x - decoded)``.

    `keep` must be 0 or 1. `decoded` may be overwritten.
    """
    record_residual(torch.sub(x, decoded, out=into if keep == 0 else decoded), into, keep, alpha)


def record_residual(lost: Tensor, into: Tensor, keep: float, alpha: float) -> None:
    """Accumulate the compression error `lost`: ``into = keep * into + alpha * lost``.

    `keep` must be 0 or 1; with 0, `lost` must be `into` itself. `lost` may be overwritten.
    """
    if alpha != 1:
        lost.mul_(alpha)  # not add_(alpha=), which rounds once or twice depending on the CPU
    if keep != 0:  # otherwise `lost` is `into`
        into.add_(lost)


def split_residual(x: Tensor, residual: Tensor) -> tuple[Tensor, Tensor]:
    """Return the part of `residual` to add to `x`, and the part that waits because `x` is exactly 0 there.

    Elsewhere they hold -0.0, whose addition changes no bit, so that a kernel may skip it.
    """
    is_zero = x == 0
    return residual.masked_fill(is_zero, -0.0), residual.masked_fill(~is_zero, -0.0)


def release_residual(value: Tensor, waiting: Tensor, unit: float) -> Tensor:
    """Return `value` plus ``waiting / unit`` wherever `value` is not 0, and clear those elements of `waiting`."""
    is_zero = value == 0
    total = waiting.masked_fill(is_zero, -0.0).mul_(1 / unit).add_(value)
    waiting.masked_fill_(is_zero.logical_not_(), -0.0)
    return total


def add_at(positions: Tensor, values: Tensor, into: Tensor, keep: float, alpha: float) -> None:
    """Compute ``into *= keep``, then ``into[positions] += alpha * values``.

    If any of `values` is NaN or Inf, all of `into` becomes NaN.
    """
    if not into.is_cpu:  # the same without reading a value on the host
        factor = torch.where(values.isfinite().all(), values.new_full((), keep), torch.nan)
        (into.mul_ if keep else into.copy_)(factor).index_add_(0, positions, values, alpha=alpha)
        return
    if not all_finite(values):  # other non-finite elements may not have been selected
        into.fill_(torch.nan)
        return
    if keep == 0:
        into.zero_()
    elif keep != 1:
        into.mul_(keep)
    into.index_add_(0, positions, values, alpha=alpha)


def divide(total: Tensor, divisor: float) -> Tensor:
    """Divide `total` in place; integers are rounded to nearest even."""
    if divisor == 1:
        return total
    if total.dtype.is_floating_point:
        return total.div_(make_divisor(divisor, total))
    whole = int(divisor)
    quotient = total.div(whole, rounding_mode="floor")
    twice_rest = (total - quotient * whole) * 2
    round_up = (twice_rest > whole) | ((twice_rest == whole) & (quotient % 2 == 1))
    return total.copy_(quotient).add_(round_up)


def get_step(x: Tensor, cached: int = STEP) -> int:
    """Return how many elements to process at a time: `cached` on a CPU, and all on a GPU, to save kernel launches."""
    return cached if x.is_cpu else max(1, x.numel())


def parts(row: Tensor, size: int) -> Sequence[Tensor]:
    """Split a flat tensor into views of `size` elements; the last may be shorter."""
    numel = row.numel()
    if numel > size:
        return torch.split(row, size)
    return (row,) if numel else ()
