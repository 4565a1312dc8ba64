"""What encoding drops, written down where it happens, and what earlier steps have dropped."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtypes import restrided, wide_dtype
from ptcollect.foundation.leaves.traced import may_have_derivative
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.spans import Spans, expand_residual
from ptcollect.foundation.torch_internals import is_tracing, zero_each
from ptcollect.kernels.pool import MIN_BYTES, allocate
from ptcollect.kernels.row import Row
from ptcollect.stages.comm.reuse import ResidualReuse


@dataclass
class Residuals:
    """Those of a tree, by path, in the shapes of the leaves and in units of this rank's input."""

    owed: dict[str, Any] = field(default_factory=dict)
    """What earlier steps have dropped and nobody has sent yet; it is added to a leaf when that is packed."""
    dropped: dict[str, Any] = field(default_factory=dict)
    """What this step drops, in storage of its own."""
    keeps_spans: bool = False
    """Whether `owed` and `dropped` may hold `Spans` in place of tensors."""
    kept_as: Callable[[str, Tensor], Tensor] | None = None
    """What makes of each residual what is kept of it, as soon as it is known; ``None``: it is kept as it is."""
    resized: set[str] = field(default_factory=set)
    """Leaves whose results are of another size than the mean: nobody owes what a narrow dtype cannot hold of them."""
    records_rounding: bool | None = None
    """Whether this rank's residuals take the rounding of 16-bit results; None: the caller sees to that rounding."""
    owed_is_temporary: bool = False
    """Whether `take` computes new tensors, which may be overwritten."""
    reuse: ResidualReuse | None = None
    """Set where `owed` may be updated in place."""
    leaf_scale: float = 1.0
    """The factor by which `owed` is multiplied when it is added to a leaf; see `Wire.leaf_scale`."""

    def drop(self, leaves: Iterable[tuple[str, Tensor]]) -> None:
        """Write down what this step drops."""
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
        """`tree` with what is owed, for those who need the sums before anything is packed."""
        return {p: restrided(self._add(p, leaf), leaf) if p in self.owed else leaf for p, leaf in tree.items()}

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
    """The residual of a bucket so far, in units of this rank's input.

    It is not zeroed first: most elements are written exactly once.
    """

    def __init__(self, row: Row) -> None:
        self.row = row
        self._written: list[tuple[int, int]] = []

    def claim(self, start: int, stop: int) -> tuple[Row, bool]:
        """Return the elements that an encoder is about to write, and whether it must add to them."""
        adds = any(begin < stop and start < end for begin, end in self._written)
        if adds:
            self.close(start, stop)
        else:
            self._written.append((start, stop))
        return self.row[start:stop], adds

    def pad(self, numel: int) -> None:
        """Make room for the errors of a bucket's padding, up to `numel` elements."""
        self.row = self.row.pad(numel)

    def close(self, start: int = 0, stop: int | None = None) -> None:
        """Zero the elements of a range that nothing has been written to."""
        stop = self.row.numel if stop is None else stop
        done = start
        for begin, end in sorted([*self._written, (stop, stop)]):
            if done < begin <= stop and self.row.segments.device.type != "meta":
                zero_each(self.row[done:begin].split())
            done = max(done, end)
        self._written.append((start, stop))
