"""Pack leaves that are sharded along dim 0 into a matrix whose row i holds every leaf's zero-padded shard i."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import torch
from torch import Tensor

from ptcollect.codecs.padding import Padding
from ptcollect.foundation.leaves.events import is_capturing
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import copy_each, join_chunks
from ptcollect.kernels.pool import allocate
from ptcollect.stages.comm.chunk import PIECE, run_pieces
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.nodes import Grid

MAX_SUMMED = 1 << 28
"""Maximum elements per intra-node sum. It limits the float32 copy of a large module, such as an embedding, to 1 GiB."""
_DEVICE_PIECE = 1 << 24  # elements; smaller pieces cost launches, and larger ones memory
_PIECE_UNIT = 4096  # columns; a multiple of the codecs' default blocks, so that pieces add no bytes


def list_widths(leaves: Sequence[Tensor], count: int) -> list[int]:
    """Return each leaf's number of elements per shard, padding included, when dim 0 is split into `count` shards."""
    return [-(-x.shape[0] // count) * (x.numel() // max(x.shape[0], 1)) for x in leaves]


def join_rows(leaves: Sequence[Tensor], count: int) -> Tensor:
    """Pack `leaves` into a matrix with one row for each of `count` shards. It may be a view of a single leaf."""
    first = leaves[0]
    if len(leaves) == 1 and first.shape[0] % count == 0:
        return first.reshape(count, -1)
    if is_capturing():  # torch's kernel reads a table in pinned memory, which older releases free before a replay
        return torch.cat([_pad_to_shards(leaf, count) for leaf in leaves], 1)
    return join_chunks(leaves, count)


def _pad_to_shards(leaf: Tensor, count: int) -> Tensor:
    (width,) = list_widths([leaf], count)
    return torch.cat([leaf.reshape(-1), leaf.new_zeros(count * width - leaf.numel())]).view(count, width)


def join_padded(leaves: Sequence[Tensor], count: int, padding: Padding) -> Tensor:
    """Pack `leaves` into a matrix with one row for each of `count` shards, with `padding` between the leaves."""
    return padding.fill_gaps(join_rows(padding.interleave(leaves, count), count))


def split_columns(rows: Tensor, widths: Sequence[int], dtype: torch.dtype | None = None) -> list[Tensor]:
    """Split `rows` into column blocks of the given `widths`, each copied to its own storage; drop the remainder."""
    sizes = [*widths, rows.shape[1] - sum(widths)]
    columns = [rows.new_empty(rows.shape[0], size, dtype=dtype) for size in sizes]
    if dtype in (None, rows.dtype):
        torch.split_with_sizes_copy(rows, sizes, 1, out=columns)
    else:
        copy_each(columns, rows.split_with_sizes(sizes, 1))
    return columns[:-1]


def write_shards(leaves: Sequence[Tensor], index: int, shards: Sequence[Tensor]) -> None:
    """Copy the padded `shards` into shard `index` of the contiguous `leaves`, truncating at the end of each leaf."""
    places = [x.view(-1)[index * shard.numel() :][: shard.numel()] for x, shard in zip(leaves, shards, strict=True)]
    copy_each(places, [shard[: place.numel()] for shard, place in zip(shards, places, strict=True)])


async def run_by_columns(leaves: Leaves, comm: Comm, overwrite: Callable[[Leaves, Comm], Awaitable[None]]) -> None:
    """Run `overwrite` on the contiguous `leaves`. A single large leaf runs in pieces, with a part of every shard each.

    Pieces bound the working memory, and let encoding overlap with sending.
    """
    (path, leaf), *others = leaves.items()
    piece_size = _DEVICE_PIECE if comm._in_stream else PIECE
    if others or leaf.numel() < 2 * piece_size:
        await overwrite(leaves, comm)
        return
    (width,), flat = list_widths([leaf], comm.size), leaf.view(-1)
    count = len(flat) // width
    full_shards, short_shard = flat[: count * width].view(count, width), flat[count * width :]
    step = max(1, piece_size // comm.size // _PIECE_UNIT) * _PIECE_UNIT

    async def run_piece(start: int) -> None:
        parts = full_shards[:, start : start + step], short_shard[start : start + step]
        piece = allocate(comm.size * parts[0].shape[1], leaf.dtype, leaf.device).view(comm.size, -1)
        places = piece[:count], piece[count:].view(-1)[: len(parts[1])]
        piece[count:].zero_()
        copy_each(places, parts)
        await overwrite({path: piece}, comm.replace(draw=f"column {start} of {comm.draw}"))
        copy_each(parts, places)

    await run_pieces([run_piece(start) for start in range(0, width, step)], comm, len(flat), scatters=True)


async def sum_within_node(rows: Tensor, comm: Comm, grid: Grid, scale: float) -> Tensor:
    """Reduce-scatter ``scale * rows`` among the ranks of this node.

    `rows` has one row for each rank of the whole group. Local rank j gets one summed row per node: the row that belongs
    to local rank j of that node.
    """
    width = rows.shape[1]
    shape = grid.node_size, grid.nodes, width
    by_position = rows.as_strided(shape, (grid.within * width, grid.between * width, 1))
    sums = []
    for piece in by_position.tensor_split(max(1, -(-rows.numel() // MAX_SUMMED)), 2):
        total = await comm.reduce_scatter(_scale_to_flat(piece, scale, comm.dtype), among=comm.within_node)
        sums.append(total.view(grid.nodes, piece.shape[2]))
    return sums[0] if len(sums) == 1 else torch.cat(sums, 1)


def _scale_to_flat(x: Tensor, scale: float, dtype: torch.dtype) -> Tensor:
    """Return `scale` times `x` as a flat tensor, computed in `dtype` without a further copy."""
    flat = allocate(x.numel(), dtype, x.device)
    if x.dtype == dtype:
        torch.mul(x, scale, out=flat.view(x.shape))
    elif x.is_cpu:  # torch would widen `x` into a temporary
        flat.view(x.shape).copy_(x).mul_(scale)
    else:  # unlike a scalar, a factor with a dim widens the product
        torch.mul(x, flat.new_full((1,), scale), out=flat.view(x.shape))
    return flat
