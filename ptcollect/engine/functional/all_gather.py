"""`all_gather`: stack or concatenate leaves over the ranks. It changes shapes, so it is a function and not a stage."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.codec import Codec
from ptcollect.engine.call.caller import AUXILIARY
from ptcollect.engine.distributed import engine
from ptcollect.engine.functional.move_stage import BlockSizes, Move, find_pipeline, run_move
from ptcollect.engine.functional.moves import AllToAll
from ptcollect.engine.functional.ranks import active_ranks, choose_group
from ptcollect.foundation.axis_names import AxisName, read_axis
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtypes import wide_dtype
from ptcollect.foundation.leaves.tensordicts import restore_batch_sizes
from ptcollect.foundation.leaves.tree import Leaves, Structure, flatten
from ptcollect.foundation.options import Group
from ptcollect.foundation.state.layout import StageStates
from ptcollect.foundation.torch_internals.func import suspend_transforms
from ptcollect.foundation.value import read_boolean
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context


@eager
def all_gather(
    tree: Any,
    *,
    group: Group | None = None,
    axis: AxisName = None,
    tiled: bool = False,
    codec: str | Codec | None = None,
    backward_codec: str | Codec | None = None,
    differentiable: bool | None = None,
) -> Any:
    r"""Stack every leaf of `tree` over the ranks along a new first dimension, or concatenate it along the first.

    .. math:: y[r] = x_r, \qquad r = 0, \dots, n - 1

    Without `codec`, leaves of any dtype are copied exactly, and all leaves of one dtype and device are sent in one
    collective. Under `torch.compile` it is a graph break, so it cannot be used with ``fullgraph=True`` or ``make_fx``.

    Args:
        tree: a tree of tensors and Python numbers, with the same structure, shapes and dtypes on all ranks.
        group: the ranks to gather from, as in `RunOptions`; None: all.
        axis: the mesh dim to gather over, or a tuple of dims; ``None`` where the group has one dimension.
        tiled: concatenate the leaves in rank order. Their first dimension may then differ by rank, leaf and call, and
            may be 0. The ranks first exchange these lengths, and send each leaf padded to the longest.
        codec: a codec for the floating-point tensors, as for `compress`. A rank's own block is rounded too. A
            derivative takes the codec for the identity.
        backward_codec: a codec for the gradients that the backward pass sends, as for `compress`; None: uncompressed.
        differentiable: as in `RunOptions`, but bare parameters have a derivative by default too. The gradient of a
            rank's leaf is the sum, over all ranks, of the gradients of its row. Beside `attach` or the DDP hook, pass
            a `group` from ``dist.new_group()``, because those use their own group throughout backward.

    Returns:
        A tree of the same structure, in which a leaf of shape ``(...)`` has the shape ``(n, ...)``. A Python number
        becomes a CPU tensor of float64, int64 or bool. With `tiled`, leaves of shapes ``(k_r, ...)`` give the shape
        ``(k_0 + k_1 + ..., ...)``.

    Raises:
        TreeMismatchError: the ranks passed different trees.
        PipelineError: a leaf is a DTensor, or `axis` is not a dim of the group.
        ValueError: `tiled` is set, and a leaf is a number or has no dimensions.

    Source: ``jax.lax.all_gather``.

    >>> import torch, ptcollect as pc
    >>> gather = pc.vmap(lambda loss: pc.all_gather({"loss": loss}))
    >>> gather(torch.tensor([0.5, 2.0]))["loss"][0]  # on the first of two ranks
    tensor([0.5000, 2.0000])
    >>> concatenate = pc.vmap(lambda labels: pc.all_gather(labels, tiled=True))
    >>> concatenate(torch.tensor([[1, 2], [3, 4]]))[0]
    tensor([1, 2, 3, 4])
    """
    tiled = read_boolean("all_gather(tiled=...)", tiled)
    axis = read_axis("all_gather", axis)
    group = choose_group(group, names_axis=axis is not None)
    pipeline = find_pipeline(StackRanks(axis), codec, backward_codec)
    stack = partial(run_move, pipeline, group=group, differentiable=differentiable)
    with torch.autocast("cpu", enabled=False):  # its `cat` rejects the other 16-bit dtype
        gathered = _concatenate_ranks(tree, stack, axis, group) if tiled else stack(tree)
    restore_batch_sizes(gathered, tree, tiled=tiled)
    return gathered


def _concatenate_ranks(tree: Any, stack: Callable[[Any], Any], axis: AxisName, group: Group | None) -> Any:
    try:
        leaves, structure = flatten(tree, numbers=True)
    except (TypeError, ValueError):
        structure = None
    if structure is None or structure.dtensors:
        return stack(tree)  # raises, and notifies the other ranks
    is_virtual = active_ranks.get() is not None  # then all lengths are equal
    lengths = {} if is_virtual else _gather_lengths(leaves, structure, axis, group)
    for path, leaf in leaves.items():
        if not leaf.ndim:
            raise ValueError(
                f"all_gather(tiled=True): leaf {path!r} is a scalar, so it has no dimension to concatenate; pass "
                "torch.as_tensor(x).reshape(1), or gather it without tiled=True"
            )
    padded = {path: _pad_rows(leaves[path], max(by_rank)) for path, by_rank in lengths.items()}
    stacked = stack(dict.fromkeys(structure.paths) | leaves | padded)
    if is_virtual:
        return structure.unflatten({path: stacked[path].flatten(0, 1) for path in leaves})
    return structure.unflatten({path: _join_rows(stacked[path], lengths[path]) for path in leaves})


def _gather_lengths(leaves: Leaves, structure: Structure, axis: AxisName, group: Group | None) -> dict[str, list[int]]:
    """Return the length of each leaf on each rank, after checking that the trees agree in all else."""
    stage = _GatherLengths(axis, {path: len(leaf) if leaf.ndim else 0 for path, leaf in leaves.items()})
    shapes = {path: (0, *leaf.shape[1:]) if leaf.ndim else () for path, leaf in leaves.items()}
    with suspend_transforms():
        empty = {path: torch.empty(shapes[path], dtype=x.dtype, device=x.device) for path, x in leaves.items()}
        tree = {**dict.fromkeys(structure.paths), **empty, **structure.numbers}
        lengths = engine.run(stage, tree, None, {"group": group}, AUXILIARY).tree
        return {path: lengths[path].tolist() for path in leaves}


def _pad_rows(leaf: Tensor, length: int) -> Tensor:
    return leaf if len(leaf) == length else torch.cat([leaf, leaf.new_zeros(length - len(leaf), *leaf.shape[1:])])


def _join_rows(stacked: Tensor, lengths: list[int]) -> Tensor:
    return torch.cat([rows[:length] for rows, length in zip(stacked.unbind(), lengths, strict=True)])


@dataclass(frozen=True, repr=False)
class StackRanks(Move):
    """The pipeline that stacks each leaf over the ranks along a new first dimension; see `all_gather`."""

    name = "all_gather"

    axis: AxisName = None

    def split_leaf(self, path: str, leaf: Tensor, ranks: int) -> Tensor:
        return leaf.unsqueeze(0)

    def join_rows(self, rows: Tensor) -> Tensor:
        return rows.contiguous()

    async def count_rows(self, ranks: int, context: Context) -> BlockSizes:
        return BlockSizes([1], [1] * ranks)

    async def send_bytes(self, data: Tensor, sizes: BlockSizes, comm: Comm) -> Tensor:
        received: Tensor = await comm.all_gather(data) if comm.size > 1 else data.clone()
        return received

    def send_stacked(self, rows: Tensor) -> Tensor:
        return rows.transpose(0, 2).expand(len(rows), *[-1] * (rows.ndim - 1))

    def transpose(self) -> Move:
        return SumScatter(axis=self.axis)


@dataclass(frozen=True, repr=False)
class _GatherLengths(StackRanks):
    """All-gathers the dim-0 length of each tensor on the CPU, for ``all_gather(tiled=True)``.

    The input tensors are empty. They are only used to check that all ranks passed matching trees.
    """

    name = "tiled_all_gather"

    lengths: dict[str, int] = field(default_factory=dict, compare=False)

    def __repr__(self) -> str:
        return "all_gather(tiled=True)" if self.axis is None else f"all_gather(axis={self.axis!r}, tiled=True)"

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        lengths = {path: torch.tensor(length, device="cpu") for path, length in self.lengths.items()}
        return await super().apply(lengths, state, context)


@dataclass(frozen=True, repr=False)
class SumScatter(AllToAll):
    """The transpose of `StackRanks`: rank r gets the sum of every rank's row r."""

    split_axis: int = 0
    concat_axis: int = 0

    async def send_table(self, table: Tensor, blocks: BlockSizes, comm: Comm) -> Tensor:
        # The backend would round each partial sum of other dtypes to 16 bits, and may not support complex numbers.
        if comm.size > 1 and table.dtype in (torch.float32, torch.float64):
            total: Tensor = await comm.reduce_scatter(table.view(-1))
            return total.unsqueeze(0)
        return await super().send_table(table, blocks, comm)

    def join_rows(self, rows: Tensor) -> Tensor:
        if len(rows) == 1:
            return rows[0].contiguous()
        return rows.to(wide_dtype(rows.dtype)).sum(0).to(rows.dtype)

    def transpose(self) -> Move:
        return StackRanks(self.axis)
