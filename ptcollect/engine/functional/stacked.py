"""Arranges a tensor whose first dim is the virtual rank by the ranks along one axis of their mesh."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from ptcollect.foundation.axis_names import AxisName, list_dims
from ptcollect.stages.comm.context import Context


def map_along_axis(function: Callable[[Tensor], Tensor], stacked: Tensor, context: Context, axis: AxisName) -> Tensor:
    """Apply `function` to `stacked` with the shape ``(ranks along axis, other ranks, ...)``, and restore the order.

    `function` must keep the sizes of these two dims.
    """
    names = list(context.axes)
    dims = [names.index(name) for name in list_dims(axis)]
    leading = list(range(len(dims)))
    mesh = torch.unflatten(stacked, 0, [place.size for place in context.axes.values()]).movedim(dims, leading)
    size = mesh.shape[: len(dims)].numel()
    result = function(mesh.reshape(size, len(stacked) // size, *stacked.shape[1:]))
    result = result.reshape(*mesh.shape[: len(names)], *result.shape[2:])
    return result.movedim(leading, dims).flatten(0, len(names) - 1)
