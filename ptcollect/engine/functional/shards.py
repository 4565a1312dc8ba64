"""`own_shard` and its inverse `pad_shard`: between whole leaves and the rows that this rank owns."""

from __future__ import annotations

from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.engine.functional.ranks import active_ranks, choose_group
from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import AxisName, read_axis
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.tree import Leaves, Structure, flatten
from ptcollect.foundation.options import Group
from ptcollect.stages.comm.context import Axis, Context

Tree = TypeVar("Tree")


@eager
def own_shard(tree: Tree, *, group: Group | None = None, axis: AxisName = None) -> Tree:
    r"""Return the rows of each leaf that this rank owns in `reduce_scatter` and `gather_shards`. Nothing is sent.

    .. math:: y_r = x[r k : (r + 1) k], \qquad k = \lceil m / n \rceil

    for m rows on n ranks, so the last shards may be shorter or empty. FSDP2 and DTensor's ``Shard(0)`` use the same
    rule. `pad_shard` is the inverse on one rank, and ``all_gather(shards, tiled=True)`` joins the shards of all ranks.

    Args:
        tree: a tree of tensors; a scalar counts as one row, and ``None`` stays ``None``.
        group: the ranks, as in `RunOptions`; None: all.
        axis: the mesh dim that divides the rows, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A tree of the same structure. Its leaves are views of those of `tree`, or copies under `vmap`.

    Raises:
        PipelineError: a leaf is a DTensor, or under `vmap`, its shards would differ in length.

    Source: ``jax.lax.psum_scatter`` with ``tiled=True`` is ``own_shard(reduce_scatter("sum")(x))``.

    >>> import torch, ptcollect as pc
    >>> psum_scatter = pc.vmap(lambda x: pc.own_shard(pc.reduce_scatter("sum")(x)))
    >>> psum_scatter(torch.tensor([[1.0, 2.0], [10.0, 20.0]])).tolist()
    [[11.0], [22.0]]
    """
    leaves, structure = _flatten_plain(tree, "own_shard")
    place = _locate_rank(group, axis, "own_shard")
    return cast("Tree", structure.unflatten({path: _cut_rows(path, leaf, place) for path, leaf in leaves.items()}))


@eager
def pad_shard(shards: Tree, *, like: Any, group: Group | None = None, axis: AxisName = None) -> Tree:
    r"""Pad this rank's shard of each leaf with zeros to the whole shape, as `gather_shards` needs. Nothing is sent.

    .. math:: y[r k : (r + 1) k] = x_r, \qquad k = \lceil m / n \rceil, \qquad y = 0 \text{ elsewhere}

    Args:
        shards: a tree of tensors with the shapes of ``own_shard(like)``; ``None`` stays ``None``.
        like: a tree of the same structure, such as the parameters. Only the shapes of its leaves are read.
        group: as for `own_shard`.
        axis: as for `own_shard`.

    Returns:
        A tree of new tensors with the shapes of `like`, from which `own_shard` returns `shards`.

    Raises:
        PipelineError: a leaf of `shards` does not have the shape of this rank's shard; otherwise as for `own_shard`.

    >>> import torch, ptcollect as pc
    >>> pad = pc.vmap(lambda shard: pc.pad_shard(shard, like=torch.empty(4)))
    >>> pad(torch.tensor([[1.0, 2.0], [3.0, 4.0]])).tolist()
    [[1.0, 2.0, 0.0, 0.0], [0.0, 0.0, 3.0, 4.0]]
    """
    leaves, structure = _flatten_plain(shards, "pad_shard")
    wholes, _ = _flatten_plain(like, "pad_shard")
    place = _locate_rank(group, axis, "pad_shard")
    if unknown := [path for path in leaves if path not in wholes]:
        raise PipelineError(f"pad_shard: like= has no leaf {unknown[0]!r}; give it the structure of the shards")
    padded = {path: _pad_rows(path, shard, wholes[path], place) for path, shard in leaves.items()}
    return cast("Tree", structure.unflatten(padded))


def _flatten_plain(tree: object, caller: str) -> tuple[Leaves, Structure]:
    leaves, structure = flatten(tree)
    if structure.dtensors:
        raise PipelineError(f"{caller}: leaf {min(structure.dtensors)!r} is a DTensor; pass its .to_local()")
    return leaves, structure


def _locate_rank(group: Group | None, axis: AxisName, caller: str) -> Axis:
    virtual = active_ranks.get()
    group = choose_group(group, names_axis=axis is not None)
    context = Context(axes_of(group) if virtual is None else virtual.locate_rank())
    return context._locate(read_axis(caller, axis), caller)


def _cut_rows(path: str, leaf: Tensor, place: Axis) -> Tensor:
    rows = leaf if leaf.ndim else leaf.unsqueeze(0)
    count = -(-len(rows) // place.size)
    if active_ranks.get() is None:
        return rows[place.rank * count : (place.rank + 1) * count]
    if len(rows) % place.size:
        raise PipelineError(
            f"under pc.vmap, all ranks need shards of one shape, but leaf {path!r} has {len(rows)} rows for "
            f"{place.size} ranks; pad it to {count * place.size} rows, or run with pc.spmd"
        )
    return rows.index_select(0, (torch.arange(count) + place.rank * count).to(rows.device))


def _pad_rows(path: str, shard: Tensor, like: Tensor, place: Axis) -> Tensor:
    expected = _cut_rows(path, like, place).shape
    if shard.shape != expected:
        raise PipelineError(
            f"pad_shard: expected leaf {path!r} to have the shape {tuple(expected)} of this rank's shard of "
            f"{tuple(like.shape)}, got {tuple(shard.shape)}; cut it with own_shard, with the same group and axis"
        )
    if active_ranks.get() is not None:
        is_own = (torch.arange(place.size) == place.rank).to(shard.device).view(-1, *[1] * shard.ndim)
        return torch.where(is_own, shard, shard.new_zeros(())).reshape(like.shape)
    whole = shard.new_zeros(like.shape)
    _cut_rows(path, whole, place).copy_(shard)
    return whole
