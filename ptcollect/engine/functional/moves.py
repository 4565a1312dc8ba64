"""`ppermute` and `all_to_all`: the functions of ``jax.lax`` that move leaves between ranks."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.codecs.codec import Codec
from ptcollect.engine.functional.move_stage import BlockSizes, Move, find_pipeline, run_move
from ptcollect.foundation.axis_names import AxisName, read_axis
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.options import Group
from ptcollect.foundation.value import read_boolean
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.requests import Packet
from ptcollect.stages.stage_internals import Sent


@eager
def ppermute(
    tree: Any,
    perm: Iterable[tuple[int, int]],
    *,
    group: Group | None = None,
    axis: AxisName = None,
    codec: str | Codec | None = None,
    backward_codec: str | Codec | None = None,
    differentiable: bool | None = None,
) -> Any:
    r"""Send the tree of each source in `perm` to its destination.

    .. math:: y_d = x_s \text{ for } (s, d) \in \text{perm}, \qquad y_d = 0 \text{ on all other ranks}

    All ranks call it, also those that are in no pair. Like `all_gather`, it is a graph break.

    Args:
        tree: a tree of tensors of any dtype, with the same structure, shapes and dtypes on all ranks.
        perm: pairs of a source and a destination, as indices along `axis`. No two share a source or a destination.
        group: as in `RunOptions`; None: all ranks.
        axis: the mesh dim to send along, or a tuple of dims; ``None`` where the group has one dimension.
        codec: as for `all_gather`.
        backward_codec: as for `all_gather`.
        differentiable: as for `all_gather`.

    Returns:
        A tree of the same structure, shapes and dtypes.

    Raises:
        ValueError: `perm` is not such pairs, or names a rank that does not exist.
        TreeMismatchError: the ranks passed different trees or pairs.

    Source: ``jax.lax.ppermute``.

    >>> import torch, ptcollect as pc
    >>> shift = pc.vmap(lambda x: pc.ppermute(x, [(0, 1), (1, 2)]))
    >>> shift(torch.tensor([1.0, 2.0, 3.0]))
    tensor([0., 1., 2.])
    """
    move = Permute(_read_pairs(perm), read_axis("ppermute", axis))
    return run_move(find_pipeline(move, codec, backward_codec), tree, group, differentiable)


@eager
def all_to_all(
    tree: Any,
    split_axis: int,
    concat_axis: int,
    *,
    tiled: bool = False,
    group: Group | None = None,
    axis: AxisName = None,
    codec: str | Codec | None = None,
    backward_codec: str | Codec | None = None,
    differentiable: bool | None = None,
) -> Any:
    r"""Split each leaf into a block for every rank, send the blocks, and join those received in rank order.

    .. math:: y_r[s] = x_s[r]

    Like `all_gather`, it is a graph break.

    Args:
        tree: a tree of tensors of any dtype, with the same structure, shapes and dtypes on all ranks.
        split_axis: the dim of each leaf that is split. Its size is the number of ranks, and it is removed.
        concat_axis: the dim of the result that has the blocks received.
        tiled: keep the number of dims. The size of `split_axis` is then a multiple of the number of ranks, and is
            divided by it, and the blocks are concatenated along `concat_axis`.
        group: as in `RunOptions`; None: all ranks.
        axis: the mesh dim to send along, or a tuple of dims; ``None`` where the group has one dimension.
        codec: as for `all_gather`.
        backward_codec: as for `all_gather`.
        differentiable: as for `all_gather`.

    Returns:
        A tree of the same structure and dtypes.

    Raises:
        ValueError: a leaf lacks one of the two dims, or `split_axis` has another size than described.
        TreeMismatchError: the ranks passed different trees or dims.

    Source: ``jax.lax.all_to_all``.

    >>> import torch, ptcollect as pc
    >>> transpose = pc.vmap(lambda x: pc.all_to_all(x, 0, 0))
    >>> transpose(torch.tensor([[1, 2], [3, 4]]))
    tensor([[1, 3],
            [2, 4]])
    """
    tiled = bool(read_boolean("all_to_all(tiled=...)", tiled))
    move = AllToAll(operator.index(split_axis), operator.index(concat_axis), tiled, read_axis("all_to_all", axis))
    return run_move(find_pipeline(move, codec, backward_codec), tree, group, differentiable)


def _read_pairs(perm: Any) -> tuple[tuple[int, int], ...]:
    try:
        pairs = sorted((operator.index(source), operator.index(target)) for source, target in perm)
    except (TypeError, ValueError):
        raise ValueError(f"ppermute(perm): expected pairs of ranks, such as [(0, 1), (1, 0)], got {perm!r}") from None
    if any(len(set(ranks)) < len(pairs) for ranks in zip(*pairs, strict=True)):
        raise ValueError(
            f"ppermute(perm): expected each source and each destination at most once, got {pairs}; to copy one rank's "
            "tree to several, use broadcast"
        )
    return tuple(pairs)


@dataclass(frozen=True, repr=False)
class Permute(Move):
    """The pipeline of `ppermute`. A leaf is one row."""

    name = "ppermute"

    perm: tuple[tuple[int, int], ...]
    axis: AxisName = None

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        ranks = context._locate(self.axis, self.name).size
        for pair in self.perm:
            if not 0 <= min(pair) <= max(pair) < ranks:
                raise ValueError(f"ppermute(perm): expected ranks from 0 to {ranks - 1}, got the pair {pair}")
        return super().sent(paths, context)

    def receives(self, rank: int) -> bool:
        return any(target == rank for _, target in self.perm)

    def split_leaf(self, path: str, leaf: Tensor, ranks: int) -> Tensor:
        return leaf.unsqueeze(0)

    def join_rows(self, rows: Tensor) -> Tensor:
        return rows[0].contiguous()

    async def count_rows(self, ranks: int, context: Context) -> BlockSizes:
        return BlockSizes([1], [1])

    async def send_bytes(self, data: Tensor, sizes: BlockSizes, comm: Comm) -> Tensor:
        rank, raw = comm.rank, comm.replace(codec=Cast(torch.uint8), dtype=torch.uint8)
        pairs = [(source, target) for source, target in self.perm if source != target]
        send = {target: Packet(data, len(data)) for source, target in pairs if source == rank}
        recv = {source: torch.empty_like(data) for source, target in pairs if target == rank}
        if comm.size > 1:  # also without a peer, because all ranks must make equally many requests
            await raw.exchange(send=send, recv=recv)
        if recv:
            return next(iter(recv.values()))
        return data.clone() if (rank, rank) in self.perm else torch.zeros_like(data)

    def send_stacked(self, rows: Tensor) -> Tensor:
        received = torch.zeros_like(rows)
        received[[target for _, target in self.perm]] = rows[[source for source, _ in self.perm]]
        return received

    def transpose(self) -> Move:
        return Permute(tuple(sorted((target, source) for source, target in self.perm)), self.axis)


@dataclass(frozen=True, repr=False)
class AllToAll(Move):
    """The pipeline of `all_to_all`. A leaf has a row for each rank."""

    name = "all_to_all"

    split_axis: int
    concat_axis: int
    tiled: bool = False
    axis: AxisName = None

    def split_leaf(self, path: str, leaf: Tensor, ranks: int) -> Tensor:
        if not all(-leaf.ndim <= dim < leaf.ndim for dim in (self.split_axis, self.concat_axis)):
            raise ValueError(f"{self!r}: expected leaf {path!r} to have both dims, got the shape {tuple(leaf.shape)}")
        dim, size = self.split_axis % leaf.ndim, leaf.shape[self.split_axis]
        if self.tiled and size % ranks == 0:
            return torch.unflatten(leaf, dim, (ranks, size // ranks)).movedim(dim, 0)
        if size == ranks:
            return leaf.movedim(dim, 0)
        fix = "pad it" if size % ranks else "pass tiled=True"
        raise ValueError(
            f"{self!r}: expected dim {dim} of leaf {path!r} to have a block for each of {ranks} ranks, got the shape "
            f"{tuple(leaf.shape)}; {fix}"
        )

    def join_rows(self, rows: Tensor) -> Tensor:
        if not self.tiled:
            return rows.movedim(0, self.concat_axis).contiguous()
        dim = self.concat_axis % (rows.ndim - 1)
        return rows.movedim(0, dim).flatten(dim, dim + 1).contiguous()

    async def count_rows(self, ranks: int, context: Context) -> BlockSizes:
        return BlockSizes([1] * ranks, [1] * ranks)

    async def send_bytes(self, data: Tensor, sizes: BlockSizes, comm: Comm) -> Tensor:
        received: Tensor = await comm.all_to_all(data) if comm.size > 1 else data.clone()
        return received

    def send_stacked(self, rows: Tensor) -> Tensor:
        return rows.transpose(0, 2)

    def transpose(self) -> Move:
        return AllToAll(self.concat_axis, self.split_axis, self.tiled, self.axis)
