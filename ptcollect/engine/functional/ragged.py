"""`ragged_all_to_all`: an all-to-all whose blocks differ in length, as when tokens are routed to experts."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.codecs.codec import Codec
from ptcollect.engine.functional.move_stage import BlockSizes, Move, add_codecs, run_move
from ptcollect.engine.functional.ranks import active_ranks
from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import AxisName, read_axis
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.tensordicts import restore_batch_sizes
from ptcollect.foundation.leaves.tree import name_leaves
from ptcollect.foundation.options import Group
from ptcollect.kernels.pool import allocate
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import exchange_counts, make_control_comm
from ptcollect.stages.comm.requests import Packet
from ptcollect.stages.stage_internals import Sent


@eager
def ragged_all_to_all(
    tree: Any,
    sizes: Sequence[int] | Tensor,
    *,
    group: Group | None = None,
    axis: AxisName = None,
    codec: str | Codec | None = None,
    backward_codec: str | Codec | None = None,
    differentiable: bool | None = None,
) -> tuple[Any, Any]:
    r"""Send the next ``sizes[p]`` rows of each leaf to rank p, and concatenate the rows received in rank order.

    .. math:: y_r = [x_0^{(r)}, x_1^{(r)}, \dots], \qquad x_s = [x_s^{(0)}, x_s^{(1)}, \dots]

    The sizes may differ by rank and call, and may be 0. Nothing is padded. To send each row back, call it on the
    result with the sizes that it has returned. Like `all_gather`, it is a graph break.

    Args:
        tree: a tree of tensors of any dtype, each with ``sum(sizes)`` rows. The structure, the dtypes and the other
            dims are the same on all ranks.
        sizes: the number of rows for each rank along `axis`, as ints or as a 1-D integer tensor. Reading a tensor on
            a GPU waits for that device.
        group: as in `RunOptions`; None: all ranks.
        axis: the mesh dim to send along, or a tuple of dims; ``None`` where the group has one dimension.
        codec: as for `all_gather`.
        backward_codec: as for `all_gather`.
        differentiable: as for `all_gather`.

    Returns:
        A tree of the same structure and dtypes, and the number of rows from each rank. That is a list, or an int64
        tensor on the device of `sizes` if that is a tensor.

    Raises:
        ValueError: `sizes` does not have a non-negative integer for each rank, or a leaf has another number of rows.
        TreeMismatchError: the ranks passed different trees.
        PipelineError: it is called under `vmap`.

    Source: ``jax.lax.ragged_all_to_all``, with the arguments of ``torch.distributed.all_to_all_single``.

    >>> import torch, ptcollect as pc
    >>> def route():
    ...     rank = int(pc.axis_index())
    ...     rows, sizes = pc.ragged_all_to_all(
    ...         torch.arange(3) + 10 * rank, [[1, 2], [3, 0]][rank]
    ...     )
    ...     return rows.tolist(), sizes
    >>> pc.spmd(route, 2)()
    [([0, 10, 11, 12], [1, 3]), ([1, 2], [2, 0])]
    """
    if active_ranks.get() is not None:
        raise PipelineError(
            "ragged_all_to_all under pc.vmap: all ranks of a batch have one shape, so their blocks cannot differ; add "
            "padding up to a fixed length and use all_to_all, or run with pc.spmd"
        )
    try:
        counts, problem = _read_sizes(sizes, tree), ""
    except ValueError as error:  # the call raises it, so that the other ranks learn of it
        counts, problem = [], str(error)
    move = RaggedAllToAll(read_axis("ragged_all_to_all", axis), counts, problem=problem)
    rows = run_move(add_codecs(move, codec, backward_codec), tree, group, differentiable)
    restore_batch_sizes(rows, tree, tiled=True)
    if isinstance(sizes, Tensor):
        return rows, torch.tensor(move.received, device=sizes.device)
    return rows, list(move.received)


def _read_sizes(sizes: Any, tree: Any) -> list[int]:
    """Return `sizes` as ints. Raise a ValueError unless they count the rows of each leaf of `tree`."""
    try:
        counts = [operator.index(size) for size in (sizes.cpu() if isinstance(sizes, Tensor) else sizes)]
    except TypeError:
        raise ValueError(f"expected sizes to have an integer for each rank, got {sizes!r}") from None
    if min(counts, default=0) < 0:
        raise ValueError(f"expected sizes that are not negative, got {counts}")
    for path, leaf in name_leaves(tree).items():
        shape = tuple(getattr(leaf, "shape", ()))
        if shape[:1] != (sum(counts),):
            raise ValueError(
                f"expected leaf {path!r} to have {sum(counts)} rows, the sum of the sizes {counts}, got the shape "
                f"{shape}; sort the rows by their destination, and count them with bincount(minlength=ranks)"
            )
    return counts


@dataclass(frozen=True, repr=False)
class RaggedAllToAll(Move):
    """The pipeline of one call of `ragged_all_to_all`. The ranks do not compare its sizes."""

    name = "ragged_all_to_all"
    _has_ragged_rows = True

    axis: AxisName = None
    sizes: list[int] = field(default_factory=list, compare=False, repr=False)
    received: list[int] = field(default_factory=list, compare=False, repr=False)
    """The number of rows from each rank. The forward pass fills it in, so that the derivatives need not ask again."""
    problem: str = field(default="", compare=False, repr=False)
    """What is wrong with this rank's arguments."""

    def _show(self, field: str, value: object) -> str:
        return f"{field}={super()._show(field, value)}"

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        routes = super().sent(paths, context)
        self._check_sizes(context._locate(self.axis, self.name).size)
        return routes

    def _check_sizes(self, ranks: int) -> None:
        if self.problem:
            raise ValueError(f"{self.name}: {self.problem}")
        if len(self.sizes) != ranks:
            raise ValueError(
                f"{self.name}: expected a size for each of {ranks} ranks, got {self.sizes}; count them with "
                f"bincount(minlength={ranks})"
            )

    def split_leaf(self, path: str, leaf: Tensor, ranks: int) -> Tensor:
        return leaf

    def join_rows(self, rows: Tensor) -> Tensor:
        return rows.contiguous()

    async def count_rows(self, ranks: int, context: Context) -> BlockSizes:
        self._check_sizes(ranks)  # a single rank has no consistency check
        if not self.received:
            self.received.extend(await exchange_counts(self.sizes, make_control_comm(context, self.axis, self.name)))
        return BlockSizes(self.sizes, self.received)

    async def send_bytes(self, data: Tensor, sizes: BlockSizes, comm: Comm) -> Tensor:
        out = allocate(sum(sizes.received), torch.uint8, data.device)
        blocks, places = data.split_with_sizes(sizes.sent), out.split_with_sizes(sizes.received)
        places[comm.rank].copy_(blocks[comm.rank])
        peers = [peer for peer in range(comm.size) if peer != comm.rank]
        send = {peer: Packet(blocks[peer], sizes.sent[peer]) for peer in peers if sizes.sent[peer]}
        recv = {peer: places[peer] for peer in peers if sizes.received[peer]}
        if peers:  # also without a block, because all ranks must make equally many requests
            await comm.replace(codec=Cast(torch.uint8), dtype=torch.uint8).exchange(send=send, recv=recv)
        return out

    def transpose(self) -> Move:
        return RaggedAllToAll(self.axis, self.received, self.sizes)
