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
from ptcollect.engine.functional.all_gather import group_leaves
from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtypes import flat_values, from_flat, has_fractions
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.foundation.state.layout import StageStates
from ptcollect.foundation.value import read_boolean
from ptcollect.stages.comm.buckets import comm_for
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.requests import Packet
from ptcollect.stages.comm.wire import BucketSpec
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent
from ptcollect.transforms.compress import compress


@eager
def ppermute(
    tree: Any,
    perm: Iterable[tuple[int, int]],
    *,
    group: Group | None = None,
    axis: str | None = None,
    codec: str | Codec | None = None,
    differentiable: bool | None = None,
) -> Any:
    r"""Send the tree of each source in `perm` to its destination.

    .. math:: y_d = x_s \text{ for } (s, d) \in \text{perm}, \qquad y_d = 0 \text{ on all other ranks}

    All ranks call it, also those that are in no pair. Like `all_gather`, it is a graph break.

    Args:
        tree: a tree of tensors of any dtype, with the same structure, shapes and dtypes on all ranks.
        perm: pairs of a source and a destination, as indices along `axis`. No two share a source or a destination.
        group: as in `RunOptions`; None: all ranks.
        axis: name of the mesh dim to send along; ``None`` where the group has one dimension.
        codec: a codec for the floating-point leaves, as for `compress`. A derivative takes it for the identity.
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
    return _run_move(Permute(_read_pairs(perm), axis), tree, group, codec, differentiable)


@eager
def all_to_all(
    tree: Any,
    split_axis: int,
    concat_axis: int,
    *,
    tiled: bool = False,
    group: Group | None = None,
    axis: str | None = None,
    codec: str | Codec | None = None,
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
        axis: name of the mesh dim to send along; ``None`` where the group has one dimension.
        codec: a codec for the floating-point leaves, as for `compress`. A derivative takes it for the identity.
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
    move = AllToAll(operator.index(split_axis), operator.index(concat_axis), tiled, axis)
    return _run_move(move, tree, group, codec, differentiable)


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


def _run_move(
    move: Move, tree: Any, group: Group | None, codec: str | Codec | None, differentiable: bool | None
) -> Any:
    options = RunOptions(group=group)
    if differentiable is not None:
        options["differentiable"] = differentiable
    pipeline = move if codec is None else compress(codec)(move)
    if pipeline.stateful:
        raise PipelineError(
            f"{move.name}(codec=...): expected a codec without a step count, got {codec!r}, which would draw the same "
            'random numbers in every call; use one such as "sqrt8"'
        )
    with torch.autocast("cpu", enabled=False):  # its `cat` rejects the other 16-bit dtype
        return pipeline(tree, **options)


class Move(Pipeline):
    """Base class of the pipelines that cut each leaf into rows, and send every row to one rank."""

    sends = True
    selects = True
    _differentiates_parameters = True
    leafwise = True
    reports_residuals = False
    consensus = False

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        if context.structure and context.structure.dtensors:
            path = next(iter(context.structure.dtensors))
            raise PipelineError(f"{self.name}: leaf {path!r} is a DTensor; pass its .to_local()")
        return {context.axis(self.axis, self.name): paths}

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        ranks = context.axes[context.axis(self.axis, self.name)].size
        rows = {path: self.split_leaf(path, leaf, ranks) for path, leaf in tree.items()}
        lossy = [path for path, leaf in rows.items() if context.codec and has_fractions(leaf) and leaf.numel()]
        exact = group_leaves({path: leaf for path, leaf in rows.items() if path not in lossy})
        moves = [self._move_exactly(bucket, context) for bucket in exact]
        moves += [self._move_encoded(path, rows[path], context) for path in lossy]  # alone, to share no scale
        received = {path: leaf for leaves in await context.fork(moves) for path, leaf in leaves.items()}
        return Donated({path: self.join_rows(received[path]) for path in tree}), state

    async def _move_exactly(self, leaves: Leaves, context: Context) -> Leaves:
        columns = [leaf.resolve_conj().resolve_neg().unsqueeze(-1).flatten(1) for leaf in leaves.values()]
        with torch.autocast("cpu", enabled=False):  # backward may run under autocast too
            table = columns[0] if len(columns) == 1 else torch.cat(columns, dim=1)
        if not table.numel():
            return {path: leaf.clone() for path, leaf in leaves.items()}
        sizes, data = [column.shape[1] for column in columns], table.contiguous().view(-1)
        data = data.as_strided(data.shape, (1,)).view(torch.uint8)  # a single element may have any stride
        comm = comm_for(BucketSpec(next(iter(leaves)), tuple(leaves), sizes), data, context, self.axis, self.name)
        parts = (await self.send_bytes(data, comm)).view(table.dtype).view(table.shape).split_with_sizes(sizes, dim=1)
        return {path: part.reshape(leaves[path].shape) for path, part in zip(leaves, parts, strict=True)}

    async def _move_encoded(self, path: str, rows: Tensor, context: Context) -> Leaves:
        comm = comm_for(BucketSpec(path, (path,), [rows.numel()]), rows, context, self.axis, self.name)
        comm._may_be_unaligned = True
        packets = [comm.encode(flat_values([row]).to(comm.dtype)) for row in rows]
        data = await self.send_bytes(torch.cat([packet.data for packet in packets]), comm)
        values = [comm.decode(Packet(part, packets[0].numel)) for part in data.chunk(len(rows))]
        decoded = from_flat(torch.cat(values), torch.empty(rows.shape, dtype=rows.dtype, device="meta"))
        return {path: decoded if self.receives(comm.rank) else torch.zeros_like(decoded)}

    def receives(self, rank: int) -> bool:
        """Return whether any rank sends to `rank`."""
        return True

    def split_leaf(self, path: str, leaf: Tensor, ranks: int) -> Tensor:
        """Return `leaf` with a new first dim that has the rows to send."""
        raise NotImplementedError

    def join_rows(self, rows: Tensor) -> Tensor:
        """Return the result that the received `rows` make up."""
        raise NotImplementedError

    async def send_bytes(self, data: Tensor, comm: Comm) -> Tensor:
        """Send the rows whose bytes are in `data`, and return those received, in new storage."""
        raise NotImplementedError

    def send_stacked(self, rows: Tensor) -> Tensor:
        """Return the rows that each virtual rank receives. The first dim of `rows` is the rank along the axis."""
        raise NotImplementedError

    def transpose(self) -> Move:
        """Return the move that sends every row back."""
        raise NotImplementedError

    def move_stacked(self, path: str, leaf: Tensor, context: Context) -> Tensor:
        """Return the result without a codec, for a `leaf` whose first dim is the virtual rank."""
        sizes = [each.size for each in context.axes.values()]
        dim = [*context.axes].index(context.axis(self.axis, self.name))
        rows = torch.vmap(lambda own: self.split_leaf(path, own, sizes[dim]))(leaf)
        by_axis = torch.unflatten(rows, 0, sizes).movedim((dim, len(sizes)), (0, 1))
        received = self.send_stacked(by_axis).movedim((0, 1), (dim, len(sizes))).flatten(0, len(sizes) - 1)
        return torch.vmap(self.join_rows)(received).clone(memory_format=torch.contiguous_format)


@dataclass(frozen=True, repr=False)
class Permute(Move):
    """The pipeline of `ppermute`. A leaf is one row."""

    name = "ppermute"

    perm: tuple[tuple[int, int], ...]
    axis: str | None = None

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        ranks = context.axes[context.axis(self.axis, self.name)].size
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

    async def send_bytes(self, data: Tensor, comm: Comm) -> Tensor:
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
    axis: str | None = None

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

    async def send_bytes(self, data: Tensor, comm: Comm) -> Tensor:
        received: Tensor = await comm.all_to_all(data) if comm.size > 1 else data.clone()
        return received

    def send_stacked(self, rows: Tensor) -> Tensor:
        return rows.transpose(0, 1)

    def transpose(self) -> Move:
        return AllToAll(self.concat_axis, self.split_axis, self.tiled, self.axis)
