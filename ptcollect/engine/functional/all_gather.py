"""`all_gather`: stack or concatenate leaves over the ranks. It changes shapes, so it is a function and not a stage."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ptcollect.engine.call.caller import AUXILIARY
from ptcollect.engine.distributed import engine
from ptcollect.engine.functional.ranks import active_ranks, choose_group
from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtypes import wide_dtype
from ptcollect.foundation.leaves.tensordicts import restore_batch_sizes
from ptcollect.foundation.leaves.tree import Donated, Leaves, Structure, flatten
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.foundation.state.layout import StageStates
from ptcollect.foundation.torch_internals.func import suspend_transforms
from ptcollect.foundation.value import read_boolean
from ptcollect.stages.comm.buckets import comm_for
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.wire import BucketSpec
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent


@eager
def all_gather(
    tree: Any,
    *,
    group: Group | None = None,
    axis: str | None = None,
    tiled: bool = False,
    differentiable: bool | None = None,
) -> Any:
    r"""Stack every leaf of `tree` over the ranks along a new first dimension, or concatenate it along the first.

    .. math:: y[r] = x_r, \qquad r = 0, \dots, n - 1

    Leaves of any dtype are copied exactly, and all leaves of one dtype and device are sent in one collective. Under
    `torch.compile` it is a graph break, so it cannot be used with ``fullgraph=True`` or ``make_fx``.

    Args:
        tree: a tree of tensors and Python numbers, with the same structure, shapes and dtypes on all ranks.
        group: the ranks to gather from, as in `RunOptions`; None: all.
        axis: name of the mesh dim to gather over; ``None`` where the group has one dimension.
        tiled: concatenate the leaves in rank order. Their first dimension may then differ by rank, leaf and call, and
            may be 0. The ranks first exchange these lengths, and send each leaf padded to the longest.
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
    options = RunOptions(group=choose_group(group, names_axis=axis is not None))
    if differentiable is not None:
        options["differentiable"] = differentiable
    with torch.autocast("cpu", enabled=False):  # its `cat` and `stack` reject the other 16-bit dtype
        gathered = _concatenate_ranks(tree, axis, options) if tiled else StackRanks(axis)(tree, **options)
    restore_batch_sizes(gathered, tree, tiled=tiled)
    return gathered


def _concatenate_ranks(tree: Any, axis: str | None, options: RunOptions) -> Any:
    try:
        leaves, structure = flatten(tree, numbers=True)
    except (TypeError, ValueError):
        structure = None
    if structure is None or structure.dtensors:
        return StackRanks(axis)(tree, **options)  # raises, and notifies the other ranks
    is_virtual = active_ranks.get() is not None  # then all lengths are equal
    lengths = {} if is_virtual else _gather_lengths(leaves, structure, axis, options["group"])
    for path, leaf in leaves.items():
        if not leaf.ndim:
            raise ValueError(
                f"all_gather(tiled=True): leaf {path!r} is a scalar, so it has no dimension to concatenate; pass "
                "torch.as_tensor(x).reshape(1), or gather it without tiled=True"
            )
    padded = {path: _pad_rows(leaves[path], max(by_rank)) for path, by_rank in lengths.items()}
    stacked: Any = StackRanks(axis)(dict.fromkeys(structure.paths) | leaves | padded, **options)
    if is_virtual:
        return structure.unflatten({path: stacked[path].flatten(0, 1) for path in leaves})
    return structure.unflatten({path: _join_rows(stacked[path], lengths[path]) for path in leaves})


def _gather_lengths(
    leaves: Leaves, structure: Structure, axis: str | None, group: Group | None
) -> dict[str, list[int]]:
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
class StackRanks(Pipeline):
    """The pipeline that stacks each leaf over the ranks along a new first dimension; see `all_gather`."""

    name = "all_gather"
    sends = True
    selects = True
    _differentiates_parameters = True
    leafwise = True

    axis: str | None = None

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        if context.structure and context.structure.dtensors:
            path = next(iter(context.structure.dtensors))
            raise PipelineError(f"all_gather: leaf {path!r} is a DTensor; pass its .to_local(), or call .full_tensor()")
        return {context.axis(self.axis, "all_gather"): paths}

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        stacked = Donated()
        for bucket in group_leaves(tree):
            stacked.update(await self._gather_bucket(bucket, context))
        return stacked, state

    async def _gather_bucket(self, leaves: Leaves, context: Context) -> Leaves:
        ranks = context.axes[context.axis(self.axis, self.name)].size
        sizes = [leaf.numel() for leaf in leaves.values()]
        flat = torch.cat([leaf.reshape(-1) for leaf in leaves.values()])
        if ranks > 1 and flat.numel():
            data, bucket = flat.view(torch.uint8), BucketSpec(next(iter(leaves)), tuple(leaves), sizes)
            comm = comm_for(bucket, data, context, self.axis, self.name)
            flat = (await comm.all_gather(data)).view(flat.dtype)
        columns = flat.view(ranks, sum(sizes)).split_with_sizes(sizes, dim=1)
        return {
            path: column.contiguous().view(ranks, *leaf.shape)
            for (path, leaf), column in zip(leaves.items(), columns, strict=True)
        }


@dataclass(frozen=True, repr=False)
class _GatherLengths(StackRanks):
    """All-gathers the dim-0 length of each tensor on the CPU, for ``all_gather(tiled=True)``.

    The input tensors are empty. They are only used to check that all ranks passed matching trees.
    """

    name = "tiled_all_gather"

    lengths: dict[str, int] = field(default_factory=dict, compare=False)

    def __repr__(self) -> str:
        return "all_gather(tiled=True)" if self.axis is None else f'all_gather(axis="{self.axis}", tiled=True)'

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        lengths = {path: torch.tensor(length, device="cpu") for path, length in self.lengths.items()}
        return await super().apply(lengths, state, context)


@dataclass(frozen=True, repr=False)
class SumScatter(Pipeline):
    """The transpose of `StackRanks`: rank r gets the sum of every rank's row r."""

    sends = True

    axis: str | None = None

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        return {context.axis(self.axis, self.name): paths}

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        sums = Donated()
        for bucket in group_leaves(tree):
            sums.update(await self._scatter_bucket(bucket, context))
        return sums, state

    async def _scatter_bucket(self, leaves: Leaves, context: Context) -> Leaves:
        ranks = context.axes[context.axis(self.axis, self.name)].size
        sizes = [leaf.numel() // ranks for leaf in leaves.values()]
        with torch.autocast("cpu", enabled=False):  # backward may run under autocast too
            flat = torch.cat([leaf.unsqueeze(-1).flatten(1) for leaf in leaves.values()], dim=1).view(-1)
        if ranks > 1 and flat.numel():
            comm = comm_for(BucketSpec(next(iter(leaves)), tuple(leaves), sizes), flat, context, self.axis, self.name)
            if flat.dtype == comm.dtype:
                flat = await comm.reduce_scatter(flat)
            else:  # the backend would round each partial sum to 16 bits, and may not support complex numbers
                rows = (await comm.all_to_all(flat.view(torch.uint8))).view(flat.dtype).view(ranks, -1)
                flat = rows.to(wide_dtype(flat.dtype)).sum(0).to(flat.dtype)
        parts = flat.split_with_sizes(sizes)
        return {path: part.view(leaf.shape[1:]) for (path, leaf), part in zip(leaves.items(), parts, strict=True)}


def group_leaves(tree: Leaves) -> list[Leaves]:
    """Return the leaves of `tree` by dtype and device."""
    buckets: defaultdict[tuple[torch.dtype, torch.device], Leaves] = defaultdict(dict)
    for path, leaf in tree.items():
        buckets[leaf.dtype, leaf.device][path] = leaf
    return list(buckets.values())
