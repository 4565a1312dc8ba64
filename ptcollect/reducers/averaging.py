"""The arithmetic of a mean over ranks: scaled partial sums that cannot overflow, and the rounding of integers.

A partial sum of k ranks is stored multiplied by ``partial_scale(k)`` = 2**-ceil(log2 k). A power of two causes no
rounding (except for subnormals), and the scaled sum never exceeds the largest input, so a mean that fits the dtype has
no intermediate overflow. Dividing each input by n before the sum would lose small values, and dividing after it would
overflow. Sum reductions are scaled in the same way: the total may fit although a partial sum does not, especially in a
narrow wire dtype.
"""

from __future__ import annotations

import itertools

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import divide
from ptcollect.stages.comm.chunk import Chunk


def partial_scale(dtype: torch.dtype, ranks: int) -> float:
    """Return the power of two by which a partial sum over `ranks` ranks is scaled to avoid overflow; 1 for integers."""
    return 0.5 ** (ranks - 1).bit_length() if dtype.is_floating_point else 1.0


def finish_mean(total: Tensor, ranks: int) -> Tensor:
    """Turn a sum over `ranks` ranks, kept at `partial_scale`, into their mean, in place.

    Integers: the exact sum in int64, divided and rounded to the nearest integer, halves to the even one (1 and 2 -> 2,
    2 and 3 -> 2). Only int64 leaves can have a sum that int64 does not hold; it wraps.
    """
    return divide(total, ranks * partial_scale(total.dtype, ranks))  # exact: ranks / a power of two


def finish_sum(total: Tensor, ranks: int) -> Tensor:
    """Undo the `partial_scale` of a sum over `ranks` ranks, in place, and return the true sum."""
    return divide(total, partial_scale(total.dtype, ranks))


def split_among_ranks(x: Chunk) -> list[Chunk]:
    """Split `x` into one chunk for each rank."""
    return [x[start:stop] for start, stop in split_evenly(x.numel, x.comm.size)]


def split_evenly(numel: int, parts: int) -> list[tuple[int, int]]:
    """Split `numel` elements into `parts` consecutive ``(start, stop)`` ranges whose sizes differ by at most 1."""
    size, longer = divmod(numel, parts)
    starts = [i * size + min(i, longer) for i in range(parts + 1)]
    return list(itertools.pairwise(starts))
