"""Divide a reduction among *twins*: ranks that run the same pipeline on identical values, in separate groups.

Under ``attach(group="nodes")``, the ranks of a node are twins. Each twin reduces one slice of every bucket with its own
group, and the twins then all-gather the slices. A node thus sends the model once, instead of once per rank.

Each twin sends the whole model in `Attachment.finish`, with `all_reduce`, `auto_reduce`, `push_sum`, `capped_avg` or a
custom reducer, and if DDP has a hook or ignores a parameter of the round.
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
    """The ranks (twins) that hold the same tensors as this rank, but belong to other process groups.

    To avoid sending duplicate data, each twin reduces only one slice of every bucket.
    """

    axis: str
    """The axis name that requests use to reach the twins; it is not one of the call's mesh dims."""
    rank: int
    size: int
    paths: frozenset[str]
    """The paths of the leaves that are equal on all twins."""


async def reduce_slice(
    x: Tensor, comm: Comm, twins: Twins, reduce: Callable[[Tensor, Comm], Awaitable[Tensor]]
) -> Tensor:
    """Reduce `x` by dividing the work among `twins`, the ranks that hold an identical copy of `x`.

    Each twin runs `reduce` on one slice, and the twins then all-gather the results and residuals. `reduce` must
    therefore treat all elements alike.
    """
    width = -(-x.numel() // twins.size)
    width += -width % get_block_size(comm.codec, width)
    own_slice, residual = _cut_slice(x, twins.rank, width), None
    if comm.residual is not None:
        whole, is_written = comm.residual.claim(0, x.numel())
        errors = _cut_slice(whole.read(), twins.rank, width) if is_written else torch.empty_like(own_slice)
        residual = Residual(Row.over(errors), waits=comm.residual.waits)
        if is_written:  # with the part that waits
            residual.claim(0, width)
    result = await reduce(own_slice, comm.replace(residual=residual, draw=f"{comm.draw}slice {twins.rank} of "))

    twins_comm = comm.replace(about=replace(comm.about, axis=twins.axis), rank=twins.rank, size=twins.size)
    if residual is not None:
        residual.close()
        errors = await twins_comm.all_gather(residual.row.read())
        whole.write(errors[: x.numel()])
    return (await twins_comm.all_gather(result))[: x.numel()]


def _cut_slice(x: Tensor, index: int, width: int) -> Tensor:
    """Return slice number `index` of `x`, padded with zeros to `width` elements."""
    part = x[index * width : (index + 1) * width]
    return part if part.numel() == width else torch.nn.functional.pad(part, (0, width - part.numel()))
