"""Twins: ranks that hold the same values and make the same call, each in a group of its own.

Under ``attach(group="nodes")`` they are the ranks of a node. Each reduces one slice of every bucket with its group, and
the twins gather the results, so a node sends one model and not one for each of its ranks.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.codecs.stacks import get_block_size
from ptcollect.kernels.row import Row
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.residual import Residual


class Twins(NamedTuple):
    """Describes this rank's twins: the ranks in other groups that hold the same values and share the traffic."""

    axis: str
    """The axis name that requests use to reach the twins; it is not one of the call's mesh dims."""
    rank: int
    size: int
    paths: frozenset[str]
    """The paths of the leaves that are equal on all twins."""


async def reduce_slice(
    x: Tensor, comm: Comm, twins: Twins, reduce: Callable[[Tensor, Comm], Awaitable[Tensor]]
) -> Tensor:
    """Reduce this rank's slice of `x`, then all-gather the results and residuals among its twins.

    `reduce` must treat all elements alike.
    """
    width = -(-x.numel() // twins.size)
    width += -width % get_block_size(comm.codec, width)
    own_slice = x[twins.rank * width : (twins.rank + 1) * width]
    if own_slice.numel() < width:
        own_slice = torch.nn.functional.pad(own_slice, (0, width - own_slice.numel()))
    residual = None if comm.residual is None else Residual(Row.over(torch.empty_like(own_slice)))
    result = await reduce(own_slice, comm.replace(residual=residual, draw=f"{comm.draw}slice {twins.rank} of "))

    twins_comm = comm.replace(about=replace(comm.about, axis=twins.axis), rank=twins.rank, size=twins.size)
    if comm.residual is not None and residual is not None:
        residual.close()
        errors = await twins_comm.all_gather(residual.row.read())
        comm.residual.claim(0, x.numel())[0].write(errors[: x.numel()])
    return (await twins_comm.all_gather(result))[: x.numel()]
