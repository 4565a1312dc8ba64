"""Leaves that are sharded along dim 0, as one matrix whose row i has shard i of each, padded with zeros."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ptcollect.codecs.padding import Padding
from ptcollect.foundation.torch_internals import copy_each, join_chunks
from ptcollect.kernels.pool import allocate
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.nodes import Grid


def list_widths(leaves: Sequence[Tensor], count: int) -> list[int]:
    """Return the elements in each of the `count` shards of each leaf, with padding."""
    return [-(-x.shape[0] // count) * (x.numel() // max(x.shape[0], 1)) for x in leaves]


def join_rows(leaves: Sequence[Tensor], count: int, dtype: torch.dtype) -> Tensor:
    """Return the matrix of `leaves`. It may be a view of a single leaf."""
    first = leaves[0]
    if len(leaves) == 1 and first.shape[0] % count == 0:
        return first.reshape(count, -1).to(dtype)
    return join_chunks(leaves, count).to(dtype)


def join_padded(leaves: Sequence[Tensor], count: int, dtype: torch.dtype, padding: Padding) -> Tensor:
    """Return the matrix of `leaves`, with `padding` between them."""
    return padding.fill_gaps(join_rows(padding.interleave(leaves, count), count, dtype))


def split_columns(rows: Tensor, widths: Sequence[int]) -> list[Tensor]:
    """Return a copy of the first columns of `rows` for each of `widths`, each in a storage of its own."""
    sizes = [*widths, rows.shape[1] - sum(widths)]
    columns = [rows.new_empty(rows.shape[0], size) for size in sizes]
    torch.split_with_sizes_copy(rows, sizes, 1, out=columns)
    return columns[:-1]


def write_shards(leaves: Sequence[Tensor], index: int, shards: Sequence[Tensor]) -> None:
    """Write the padded `shards` to shard `index` of the contiguous `leaves`, where it may be shorter or empty."""
    places = [x.view(-1)[index * shard.numel() :][: shard.numel()] for x, shard in zip(leaves, shards, strict=True)]
    copy_each(places, [shard[: place.numel()] for shard, place in zip(shards, places, strict=True)])


async def sum_within_node(rows: Tensor, comm: Comm, grid: Grid, scale: float) -> Tensor:
    """Return `scale` times this node's sum of the rows of the ranks at this rank's position in every node."""
    width = rows.shape[1]
    shape = grid.node_size, grid.nodes, width
    scaled = allocate(rows.numel(), rows.dtype, rows.device)
    torch.mul(rows.as_strided(shape, (grid.within * width, grid.between * width, 1)), scale, out=scaled.view(shape))
    return (await comm.reduce_scatter(scaled, among=comm.within_node)).view(grid.nodes, width)
