"""Pad a bucket by inserting separate tensors (fillers) between its leaves, so that the leaves need not be copied."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from ptcollect.codecs.padding import Padding
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.dtypes import flat_values
from ptcollect.foundation.state.spans import Spans, expand_residual
from ptcollect.foundation.torch_internals import untracked_views
from ptcollect.stages.comm.context import Context, locate_rank

Item = TypeVar("Item")


def count_parts(context: Context, axes: Iterable[AxisName]) -> int:
    """Return the number of equal parts for which a bucket must be padded.

    It is a common multiple of all the chunk counts that reducers along the mesh dims `axes` may use.
    """
    parts = 1 if context.twins is None else context.twins.size
    for axis in axes:
        size = locate_rank(context.axes, axis).size
        nodes = context.find_nodes(axis) if context.find_nodes is not None and size > 2 else None  # it may connect
        rows = nodes.smallest * len(nodes.ranks) if nodes is not None and nodes.has_two_levels else 1
        parts *= math.lcm(size, rows)
    return parts


def add_fillers(items: Sequence[Tensor | Spans], padding: Padding) -> list[Any]:
    """Return a bucket's leaves, or their residuals, with a filler after each one that needs padding."""
    if not any(padding.zeros):
        return list(items)
    dtype, device = items[0].dtype, items[0].device
    flat = torch.zeros(sum(padding.zeros), dtype=dtype.to_real(), device=device)
    if padding.repeats and any(padding.gaps):
        sources = [expand_residual(item) for item, gap in zip(items, padding.gaps, strict=True) if gap]
        flat[: sum(padding.gaps)] = padding.gather_gaps(flat_values(sources))
    with untracked_views():
        fillers: Sequence[Any] = flat.split_with_sizes([size for size in padding.zeros if size])
    if dtype.is_complex:
        fillers = list(map(_view_as_complex, fillers))
    if Spans in map(type, items):
        fillers = list(map(_match_spans, fillers, itertools.compress(items, padding.zeros)))
    return list(map([*items, *fillers].__getitem__, padding.order))


def remove_fillers(items: Sequence[Item], padding: Padding) -> list[Item]:
    """Return `items` without the padding tensors that `add_fillers` inserted."""
    return [items[index] for index in padding.indices]


def _match_spans(filler: Tensor, item: Tensor | Spans) -> Tensor | Spans:
    """Return `filler`, or empty `Spans` if another rank encodes the end of `item`, and with it the filler."""
    is_elsewhere = isinstance(item, Spans) and not _has_end(item)
    return Spans(filler.shape, filler.dtype, filler.device) if is_elsewhere else filler


def _has_end(residual: Spans) -> bool:
    return any(start + values.numel() == residual.shape.numel() for start, values in residual.ranges)


def _view_as_complex(values: Tensor) -> Tensor:
    return torch.view_as_complex(values.view(-1, 2))
