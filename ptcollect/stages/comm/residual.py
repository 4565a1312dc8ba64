"""Error-feedback residuals: the compression errors recorded during encoding, and those carried from earlier steps."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtypes import match_strides, wide_dtype
from ptcollect.foundation.leaves.traced import may_have_derivative
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.spans import Spans, expand_residual
from ptcollect.foundation.torch_internals import is_tracing, zero_each
from ptcollect.kernels.pool import MIN_BYTES, allocate
from ptcollect.kernels.row import Row
from ptcollect.stages.comm.reuse import ResidualReuse


@dataclass
class Residuals:
    """The previous and the new error-feedback residuals of a tree, keyed by leaf path.

    Each residual has the shape of its leaf, and is scaled so that it can be added to this rank's input.
    """

    owed: dict[str, Any] = field(default_factory=dict)
    """The unsent residuals from earlier steps; each is added to its leaf when the leaf is packed."""
    dropped: dict[str, Any] = field(default_factory=dict)
    """The new residuals of this step, in separate storage."""
    keeps_spans: bool = False
    """Whether `owed` and `dropped` may hold `Spans` in place of tensors."""
    kept_as: Callable[[str, Tensor], Tensor] | None = None
    """Converts each new residual to its stored form as soon as it is computed; None stores it unchanged."""
    resized: set[str] = field(default_factory=set)
    """Leaves whose result has a different magnitude from the mean, so its rounding error is not added to a residual."""
    records_rounding: bool | None = None
    """Whether this rank's residuals include the rounding error of 16-bit results; None if the caller rounds them."""
    owed_is_temporary: bool = False
    """Whether `take` computes new tensors, which may be overwritten."""
    may_wait: bool = False
    """Whether the new residuals are owed in a later call, so that parts may wait; see `lets_residuals_wait`."""
    reuse: ResidualReuse | None = None
    """Set where `owed` may be updated in place."""
    leaf_scale: float = 1.0
    """The factor by which `owed` is multiplied when it is added to a leaf; see `Wire.leaf_scale`."""

    def drop(self, leaves: Iterable[tuple[str, Tensor]]) -> None:
        """Store this step's new residuals, given as (path, tensor) pairs."""
        if self.kept_as is None:
            self.dropped.update(leaves)
            return
        for path, residual in leaves:
            self.dropped[path] = self.kept_as(path, residual)

    def take(self, paths: Iterable[str]) -> list[Tensor]:
        """Remove and return the residuals of `paths`. The caller adds them to the leaves, times `leaf_scale`."""
        residuals = [self.owed.pop(path) for path in paths if path in self.owed]
        return list(map(expand_residual, residuals)) if Spans in map(type, residuals) else residuals

    def added(self, tree: Leaves) -> Leaves:
        """Return `tree` plus the previous residuals, consuming them; for stages that need the sum before packing."""
        return {p: match_strides(self._add(p, leaf), leaf) if p in self.owed else leaf for p, leaf in tree.items()}

    def _add(self, path: str, leaf: Tensor) -> Tensor:
        residual = expand_residual(self.owed.pop(path))
        in_place = self.owed_is_temporary and leaf.is_cpu and not (is_tracing() or may_have_derivative(leaf))
        return torch.add(leaf, residual, alpha=self.leaf_scale, out=residual if in_place else None)


def allocate_residuals(leaves: list[Tensor]) -> list[Tensor]:
    """Return an uninitialized residual for each of `leaves`, which have one dtype, each in its own storage."""
    dtype, device = wide_dtype(leaves[0].dtype), leaves[0].device
    empty = functools.partial(torch.empty_like, dtype=dtype, memory_format=torch.contiguous_format)
    return [
        empty(leaf) if leaf.nbytes < MIN_BYTES else allocate(leaf.numel(), dtype, device).view(leaf.shape)
        for leaf in leaves
    ]


class Residual:
    """A buffer that accumulates a bucket's compression error, scaled so that it can be added to this rank's input.

    The buffer is not zeroed in advance, because most elements are written exactly once. With `waits`, the previous
    residual stays in it where the input is 0; see `lets_residuals_wait`.
    """

    def __init__(self, row: Row, *, waits: bool = False) -> None:
        self.row = row
        self.waits = waits
        self.is_released = False
        self._written: list[tuple[int, int]] = []

    def claim(self, start: int, stop: int) -> tuple[Row, bool]:
        """Return the residual range that an encoder is about to write, and whether it must add to the values there."""
        adds = any(begin < stop and start < end for begin, end in self._written)
        if adds:
            self.close(start, stop)
        else:
            self._written.append((start, stop))
        return self.row[start:stop], adds

    def pad(self, numel: int) -> None:
        """Extend the residual buffer to `numel` elements, to cover the bucket's padding."""
        self.row = self.row.pad(numel)

    def close(self, start: int = 0, stop: int | None = None) -> None:
        """Zero the elements from `start` to `stop` that no encoder has written."""
        stop = self.row.numel if stop is None else stop
        done = start
        for begin, end in sorted([*self._written, (stop, stop)]):
            if done < begin <= stop and self.row.segments.device.type != "meta":
                zero_each(self.row[done:begin].split())
            done = max(done, end)
        self._written.append((start, stop))

    def release(self) -> None:
        """Drop the buffer. Later encodings record no error."""
        self.is_released = True
        del self.row
