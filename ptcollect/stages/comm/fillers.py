"""Fillers: the padding of a bucket as further tensors, so that its leaves are still read where they lie."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from ptcollect.codecs.padding import Padding, repeat_tail
from ptcollect.foundation.state.spans import Spans
from ptcollect.stages.comm.context import Context

Item = TypeVar("Item")


def count_parts(context: Context, axes: Iterable[str | None]) -> int:
    """Return a multiple of every number of parts into which reducers along `axes` may cut a bucket."""
    parts = 1 if context.twins is None else context.twins.size
    for axis in axes:
        size = context.axes[axis].size
        nodes = context.find_nodes(axis) if context.find_nodes is not None and size > 2 else None  # it may connect
        rows = nodes.smallest * len(nodes.ranks) if nodes is not None and nodes.has_two_levels else 1
        parts *= math.lcm(size, rows)
    return parts


def add_fillers(items: Sequence[Tensor | Spans], padding: Padding) -> list[Any]:
    """Return a bucket's leaves, or their residuals, with a filler after each one that needs padding."""
    if not any(padding.zeros):
        return list(items)
    dtype, device = items[0].dtype, items[0].device
    width = 2 if dtype.is_complex else 1
    sizes = [size // width for size in padding.zeros if size]
    fillers = iter(torch.zeros(sum(sizes), dtype=dtype, device=device).split_with_sizes(sizes))
    padded: list[Tensor | Spans] = []
    for item, zeros, gap in zip(items, padding.zeros, padding.gaps, strict=True):
        padded.append(item)
        if not zeros:
            continue
        filler, source = next(fillers), _find_end(item) if isinstance(item, Spans) else item
        if source is None:  # another rank encodes this part of the bucket
            padded.append(Spans(filler.shape, dtype, device))
            continue
        if padding.repeats and gap:
            tail = source.reshape(-1)[(gap - padding.unit) // width :]
            filler[: gap // width] = repeat_tail(tail, gap // width)
        padded.append(filler)
    return padded


def remove_fillers(items: Sequence[Item], padding: Padding) -> list[Item]:
    """Undo `add_fillers`."""
    return [items[index] for index in padding.indices]


def _find_end(residual: Spans) -> Tensor | None:
    """Return the range of `residual` that holds its last element, if this rank has it."""
    ends = (values for start, values in residual.ranges if start + values.numel() == residual.shape.numel())
    return next(ends, None)
