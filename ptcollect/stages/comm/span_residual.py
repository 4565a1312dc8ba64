"""`SpanResidual`: the residual of a bucket of which this rank encodes only a part."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Sequence

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtypes import wide_dtype
from ptcollect.foundation.state.spans import Spans
from ptcollect.kernels.pool import allocate
from ptcollect.kernels.row import Row


class SpanResidual:
    """A bucket's error-feedback residual that allocates memory only for the ranges that this rank encodes.

    It is used in place of `Residual`, and also holds the residuals of the previous step.

    Args:
        leaves: the leaves of the bucket.
        previous: their residuals from the last step, in any layout.
        waits: as for `Residual`.
    """

    is_released = False  # see `Residual.release`

    def __init__(self, leaves: Sequence[Tensor], previous: Sequence[Tensor | Spans], *, waits: bool) -> None:
        self.waits = waits
        self._shapes = [leaf.shape for leaf in leaves]
        self._dtype, self._device = wide_dtype(leaves[0].dtype), leaves[0].device
        self._bounds = list(itertools.accumulate(map(torch.Size.numel, self._shapes), initial=0))
        self._previous = [
            (offset + start, values)
            for offset, residual in zip(self._bounds, previous, strict=False)
            for start, values in (residual.ranges if isinstance(residual, Spans) else [(0, residual.reshape(-1))])
        ]
        self._claimed: dict[int, Row] = {}

    def list_previous(self, start: int, stop: int) -> list[tuple[int, Row]]:
        """Return the previous residual from `start` to `stop` as contiguous runs, each with its offset from `start`."""
        runs: list[tuple[int, list[Tensor]]] = []
        end = None
        for position, values in self._previous:
            first, last = max(position, start), min(position + values.numel(), stop)
            if first < last:
                if first != end:
                    runs.append((first - start, []))
                runs[-1][1].append(values[first - position : last - position])
                end = last
        return [(position, Row.over(*tensors)) for position, tensors in runs]

    def claim(self, start: int, stop: int) -> tuple[Row, bool]:
        """Return the residual range that an encoder is about to write, and whether it must add to the values there.

        Unlike in `Residual.claim`, the range must be new or lie within an earlier one.
        """
        for first, row in self._claimed.items():
            if first <= start and stop <= first + row.numel:
                return row[start - first : stop - first], True
        self._claimed[start] = Row.over(allocate(stop - start, self._dtype, self._device))
        return self._claimed[start], False

    def pad(self, numel: int) -> None:
        """Do nothing: ranges are allocated on demand, so padding needs no extra space."""

    def close(self, start: int = 0, stop: int | None = None) -> None:
        """Do nothing: ranges that no encoder has written are implicitly zero."""

    def split_by_leaf(self) -> list[Spans]:
        """Return the new residual of each leaf."""
        bounds = self._bounds
        ranges: list[list[tuple[int, Tensor]]] = [[] for _ in self._shapes]
        for start in sorted(self._claimed):
            (values,) = self._claimed[start].segments.tensors
            stop = min(start + values.numel(), bounds[-1])  # padding belongs to no leaf
            for index in range(bisect.bisect_right(bounds, start) - 1, bisect.bisect_left(bounds, stop)):
                first, last = max(bounds[index], start), min(bounds[index + 1], stop)
                ranges[index].append((first - bounds[index], values[first - start : last - start]))
        pairs = zip(self._shapes, ranges, strict=True)
        return [Spans(shape, self._dtype, self._device, tuple(each)) for shape, each in pairs]
