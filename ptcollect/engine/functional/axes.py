"""`axis_index` and `axis_size`: the functions of ``jax.lax`` that say where a rank is."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.engine.functional.ranks import VirtualRanks, active_ranks, choose_group
from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import list_dims, read_axis
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.options import Group, Options
from ptcollect.stages.comm.context import Context, simulated_axes


@eager
def axis_index(axis: str | Sequence[str] | None = None, *, group: Group | None = None) -> Tensor:
    """Return the index of this rank along `axis`, on real ranks, under `vmap` and in `simulate`. Nothing is sent.

    Args:
        axis: the name of a mesh dim, or several, whose ranks are numbered row by row; None: all dims.
        group: as in `RunOptions`; None: all ranks.

    Returns:
        A 0-dim int64 tensor. On real ranks it is on the CPU, and combines with tensors on any device.

    Raises:
        PipelineError: `axis` is not a dim of the group, or `group` is given under `vmap`.

    Source: ``jax.lax.axis_index``.

    >>> import torch, ptcollect as pc
    >>> pc.vmap(lambda x: x * pc.axis_index())(torch.ones(3))
    tensor([0., 1., 2.])
    """
    context, virtual = _locate_rank("axis_index", axis, group)
    if virtual is None:
        return torch.tensor(context.rank, device="cpu")
    return torch.add(torch.zeros_like(virtual.rank), context.rank)


@eager
def axis_size(axis: str | Sequence[str] | None = None, *, group: Group | None = None) -> int:
    """Return the number of ranks along `axis`, on real ranks, under `vmap` and in `simulate`. Nothing is sent.

    Args:
        axis: the name of a mesh dim, or several, whose sizes are multiplied; None: all dims.
        group: as in `RunOptions`; None: all ranks.

    Returns:
        A Python int, so it can give the pairs of `ppermute` or a shape.

    Raises:
        PipelineError: `axis` is not a dim of the group, or `group` is given under `vmap`.

    Source: ``jax.lax.axis_size``.

    >>> import torch, ptcollect as pc
    >>> def rotate(x):
    ...     n = pc.axis_size()
    ...     return pc.ppermute(x, [(i, (i + 1) % n) for i in range(n)])
    >>> pc.vmap(rotate)(torch.tensor([1.0, 2.0, 3.0]))
    tensor([3., 1., 2.])
    """
    context, _ = _locate_rank("axis_size", axis, group)
    return math.prod(each.size for each in context.axes.values())


def _locate_rank(
    function: str, axis: str | Sequence[str] | None, group: Group | None
) -> tuple[Context, VirtualRanks | None]:
    """Return a context with only the dims `axis`, and the ranks of `vmap` if the context is theirs."""
    simulated = simulated_axes.get()
    virtual = None if simulated else active_ranks.get()
    if (simulated or virtual) and group is not None:
        raise PipelineError(f"{function}: the ranks of pc.vmap and of simulate have no process group; pass group=None")
    if virtual is None:
        group = choose_group(group, names_axis=axis is not None)
        context = Context(simulated or axes_of(Options.read({"group": group}).group))
    else:
        context = Context(virtual.locate_rank())
    if axis is None:
        return context, virtual
    is_empty = isinstance(axis, (tuple, list)) and not axis  # as in JAX, no dims span one rank
    dims = () if is_empty else list_dims(context.axis(read_axis(function, axis), function))
    return context.along(dims), virtual
