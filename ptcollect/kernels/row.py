"""`Row`: the leaves of a bucket as one vector, without concatenating them."""

from __future__ import annotations

import bisect
import functools
import itertools
import operator
from array import array
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.torch_internals import add_each, copy_each, joined


class Segments:
    """Contiguous real tensors of one dtype and device, in order."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self.tensors = tuple(tensors)
        self.dtype, self.device = tensors[0].dtype, tensors[0].device
        self.bounds = array("q", itertools.accumulate(map(Tensor.numel, tensors), initial=0))
        self.device_table: Tensor | None = None
        """`bounds` and `addresses` on the device, once a kernel there has needed them."""

    @functools.cached_property
    def addresses(self) -> array[int] | None:
        """The address of each tensor, or None unless all of them may be passed to a kernel as raw memory."""
        tensors = self.tensors
        if not are_addressable(tensors) or set(map(_get_kind, tensors)) != {(self.dtype, self.device)}:
            return None
        addresses = array("q", map(Tensor.data_ptr, tensors))
        misaligned = functools.reduce(operator.or_, addresses) % self.dtype.itemsize
        return None if misaligned or 0 in addresses else addresses


_get_kind = operator.attrgetter("dtype", "device")


def are_addressable(tensors: Sequence[Tensor]) -> bool:
    """Return whether the memory of each tensor holds exactly its elements, in row-major order."""
    return (
        set(map(type, tensors)) <= {Tensor, torch.nn.Parameter}
        and all(map(Tensor.is_contiguous, tensors))
        and not any(map(Tensor.is_neg, tensors))
    )


@dataclass(slots=True)
class Row:
    """A vector whose elements lie in one or more contiguous tensors. Slicing it copies nothing.

    >>> import torch, ptcollect as pc
    >>> weight, bias = torch.zeros(2, 2), torch.ones(2)
    >>> row = pc.codecs.Row.over(weight, bias)
    >>> row[3:5].write(torch.tensor([7.0, 8.0]))
    >>> row.read(), bias
    (tensor([0., 0., 0., 7., 8., 1.]), tensor([8., 1.]))
    """

    segments: Segments
    start: int
    numel: int

    @classmethod
    def over(cls, *tensors: Tensor) -> Row:
        """Return the row of all elements of `tensors`."""
        if not all(map(Tensor.is_contiguous, tensors)):
            raise ValueError("Row.over: expected contiguous tensors, got a strided one; call .contiguous() on it")
        segments = Segments(tensors)
        return cls(segments, 0, segments.bounds[-1])

    def __getitem__(self, window: slice) -> Row:
        start, stop, _ = window.indices(self.numel)
        return Row(self.segments, self.start + start, max(0, stop - start))

    def pad(self, numel: int) -> Row:
        """Return this row followed by zeros, up to `numel` elements."""
        if numel <= self.numel:
            return self
        return Row.over(*self.split(), self.segments.tensors[0].new_zeros(numel - self.numel))

    def split(self) -> list[Tensor]:
        """Return views of the elements, one for each tensor; the first and the last are flat."""
        tensors, bounds, stop = self.segments.tensors, self.segments.bounds, self.start + self.numel
        first = last = 0
        if stop > bounds[1]:
            first = min(bisect.bisect_right(bounds, self.start), len(tensors)) - 1
            last = max(first, bisect.bisect_left(bounds, stop) - 1)
        offset = tensors[first].storage_offset() + self.start - bounds[first]
        if first == last:  # not view(-1), which keeps the arbitrary stride of a single element
            return [tensors[first].as_strided((self.numel,), (1,), offset)]
        head = tensors[first].as_strided((bounds[first + 1] - self.start,), (1,), offset)
        return [head, *tensors[first + 1 : last], tensors[last].view(-1)[: stop - bounds[last]]]

    def view(self, dtype: torch.dtype) -> Tensor | None:
        """Return a flat view of the elements if they lie in one tensor of `dtype`."""
        pieces = self.split() if self.segments.dtype == dtype else []
        return pieces[0] if len(pieces) == 1 else None

    def read(self) -> Tensor:
        """Return the elements as a flat tensor, which is a view if possible."""
        pieces = self.split()
        return pieces[0] if len(pieces) == 1 else joined(pieces)

    def write(self, values: Tensor) -> None:
        """Overwrite the elements with the flat tensor `values`."""
        pieces = self.split()
        copy_each(pieces, _split_like(values, pieces))

    def add(self, values: Tensor) -> None:
        """Add the flat tensor `values` to the elements."""
        pieces = self.split()
        add_each(pieces, _split_like(values, pieces))

    def add_to(self, values: Tensor) -> None:
        """Add the elements to the flat tensor `values`."""
        pieces = self.split()
        add_each(_split_like(values, pieces), pieces)


def _split_like(values: Tensor, pieces: list[Tensor]) -> list[Tensor]:
    parts = values.split_with_sizes(list(map(Tensor.numel, pieces)))
    return [part if piece.ndim == 1 else part.view_as(piece) for part, piece in zip(parts, pieces, strict=True)]
