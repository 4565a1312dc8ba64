"""FSDP2's custom collectives, which get flat tensors with a row per rank, as calls on pytrees."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ptcollect.kernels.pool import allocate
from ptcollect.leaves.dtensors import shards
from ptcollect.leaves.dtypes import wide_dtype
from ptcollect.leaves.tree import Leaves
from ptcollect.torch_internals.fsdp import FSDPUnit, ShardedParameter


@dataclass
class Collective:
    """The interface of FSDP's custom collectives. `run` makes the call on a pytree, which it may overwrite."""

    unit: FSDPUnit
    name: str
    names: Mapping[int, str]
    """The names of parameters, by `ShardedParameter.key`."""
    run: Callable[[Leaves], Leaves]

    def __post_init__(self) -> None:
        # Under tensor parallelism, the copies of a replicated parameter must not share a codec's blocks with shards.
        self._is_mixed = len({tuple(shards(shard)) for shard in self.unit.list_shards()}) > 1

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return a buffer for FSDP."""
        return allocate(math.prod(size), dtype, device).view(size)

    def _split_columns(self, rows: Tensor, params: Sequence[ShardedParameter]) -> Leaves:
        widths = [count_padded(param, len(rows)) for param in params]
        if sum(widths) != rows.shape[1]:  # a tensor subclass gathers something else
            return {self.name: rows}
        return {self.names[param.key]: each for param, each in zip(params, torch.split(rows, widths, 1), strict=True)}


@dataclass
class ReduceGradients(Collective):
    """The reduce-scatter. With `by_parameter`, `run` gets each gradient in its unsharded shape."""

    by_parameter: bool

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, op: Any, async_op: bool = False
    ) -> None:
        rows = input_tensor.view(group.size(), -1)
        if self.by_parameter:
            self._reduce_parameters(output_tensor, rows, group.rank())
        else:
            tree = (
                self._split_columns(rows, self.unit.parameters_being_reduced()) if self._is_mixed else {self.name: rows}
            )
            means = self.run(dict(tree))
            torch.cat([means[name][group.rank()] for name in tree], out=output_tensor)
        if op != dist.ReduceOp.AVG:
            output_tensor.mul_(group.size() / (1 if op == dist.ReduceOp.SUM else self.unit.divide_factor))

    def _reduce_parameters(self, output: Tensor, rows: Tensor, rank: int) -> None:
        params = self.unit.parameters_being_reduced()
        columns = self._split_columns(rows, params)
        means = self.run(
            {
                name: each.to(wide_dtype(rows.dtype)).reshape(-1)[: math.prod(param.shape)].view(param.shape)
                for param, (name, each) in zip(params, columns.items(), strict=True)
            }
        )
        for name, place in zip(columns, torch.split(output, [each.shape[1] for each in columns.values()]), strict=True):
            shard = means[name].reshape(-1)[rank * len(place) :][: len(place)]
            place[: len(shard)] = shard
            place[len(shard) :] = 0


class GatherWeights(Collective):
    """The all-gather."""

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> None:
        rows = output_tensor.view(group.size(), -1)
        # FSDP gathers mixed dtypes as bytes. With reshard_after_forward=8, a subgroup holds rounded weights already.
        if not rows.is_floating_point() or group is not self.unit.shard_group:
            dist.all_gather(list(rows), input_tensor.clone(), group=group)
            return
        rows[group.rank()] = input_tensor  # usually the same memory
        self.run(self._split_columns(rows, self.unit.parameters()) if self._is_mixed else {self.name: rows})


def count_padded(param: ShardedParameter, ranks: int) -> int:
    """Return the number of elements in each rank's shard of `param`, with padding."""
    return -(-param.shape[0] // ranks) * math.prod(param.shape[1:])
