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
    """This rank's place among its twins."""

    axis: str
    """The name under which requests reach them; it is no dim of the call."""
    rank: int
    size: int
    paths: frozenset[str]
    """The leaves that they have in common."""


async def reduce_slice(
    x: Tensor, comm: Comm, twins: Twins, reduce: Callable[[Tensor, Comm], Awaitable[Tensor]]
) -> Tensor:
    """Return the result of `reduce`, which treats all elements alike, on `x`. Twins end with the same residual too."""
    width = -(-x.numel() // twins.size)
    width += -width % get_block_size(comm.codec, width)
    own = x[twins.rank * width : (twins.rank + 1) * width]
    if own.numel() < width:
        own = torch.nn.functional.pad(own, (0, width - own.numel()))
    residual = None if comm.residual is None else Residual(Row.over(torch.empty_like(own)))
    result = await reduce(own, comm.replace(residual=residual, draw=f"{comm.draw}slice {twins.rank} of "))

    within = comm.replace(about=replace(comm.about, axis=twins.axis), rank=twins.rank, size=twins.size)
    if comm.residual is not None and residual is not None:
        residual.close()
        errors = await within.all_gather(residual.row.read())
        comm.residual.claim(0, x.numel())[0].write(errors[: x.numel()])
    return (await within.all_gather(result))[: x.numel()]
