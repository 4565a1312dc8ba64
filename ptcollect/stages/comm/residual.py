"""Error-feedback residuals: the compression errors recorded during encoding, and those carried from earlier steps."""

from __future__ import annotations

import bisect
import copy
import functools
import itertools
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import ref

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtypes import match_strides, wide_dtype
from ptcollect.foundation.leaves.gradients import run_deferred
from ptcollect.foundation.leaves.traced import may_have_derivative
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.spans import Spans, expand_residual
from ptcollect.foundation.torch_internals import is_tracing, zero_each
from ptcollect.kernels.pool import MIN_BYTES, allocate
from ptcollect.kernels.row import Row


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


# `SpanResidual`: the residual of a bucket of which this rank encodes only a part.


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


# In-place updates of error-feedback residuals, for training integrations that own their pipeline state.
#
# A step that fails or is not finite must leave the state unchanged, so old residuals cannot be overwritten while
# buckets are in flight. Instead, each new residual is written over its donated gradient, and the result stays encoded.
# When the whole step has proved finite, `ResidualReuse.commit` moves the residuals into the state and decodes the
# results.


class ResidualReuse:
    """Tracks which residual tensors can safely be updated in place, and the writes deferred to the end of a step."""

    def __init__(self) -> None:
        self._owned: dict[int, ref[Tensor]] = {}  # by id
        self.deferred: list[Callable[[], None]] = []
        self.was_offered = False
        """Whether a stage has offered to update residuals in place, since the adapter last cleared this."""
        self._overwriting = False  # whether the step under way relies on `owns`
        self._idle = threading.Event()  # cleared from the commit until the adapter has the new state
        self._idle.set()
        self._committer: int | None = None  # on a device, backward's own thread commits
        self._lock = threading.Lock()

    def adopt(self, residuals: Iterable[Tensor]) -> None:
        """Take ownership of newly allocated `residuals`, so that later steps may overwrite them in place."""
        with self._lock:
            for residual in residuals:
                # The callback is a built-in, because Python ignores a Ctrl-C that arrives in a finalizer's code.
                self._owned[id(residual)] = ref(residual, partial(self._owned.pop, id(residual)))

    def owns(self, residuals: Iterable[Tensor]) -> bool:
        """Return whether all of `residuals` may be overwritten."""
        with self._lock:
            owned = all(id(residual) in self._owned for residual in residuals)
            self._overwriting |= owned
            self.was_offered = True
        return owned

    def hand_out(self, get_state: Callable[[], State]) -> State:
        """Return a snapshot of the adapter's state that later in-place updates will not modify."""
        with self._lock:
            if self._committer != threading.get_ident():
                self._idle.wait()
            if self._overwriting:  # requested during backward
                return copy.deepcopy(get_state())
            self._owned.clear()
            return get_state()

    def release(self) -> None:
        """Give up ownership of the current residuals between two steps, because other code now refers to them."""
        with self._lock:
            self._owned.clear()

    def commit(self) -> None:
        """Run the writes of residuals and results that were deferred to the end of the step, in order."""
        with self._lock:
            self._idle.clear()
            self._committer = threading.get_ident()
        run_deferred(self.deferred)

    def end_step(self) -> None:
        """Mark the step as finished and its new state as stored, which unblocks threads that wait to read the state."""
        self._overwriting = False
        self._idle.set()
