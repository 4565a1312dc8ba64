"""The optimizer of examples/sharded_optimizer.py, and its rival on torch's reduce-scatter and all-gather in bf16."""

from __future__ import annotations

from collections import deque
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

import ptcollect as pc
from examples.sharded_optimizer import ShardedOptimizer, Unit, compute_global_norm, update_adamw, update_muon

__all__ = ["AllToAllPair", "ShardedOptimizer", "TorchPair"]

# Newer releases warn of the old names.
_reduce_scatter = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
_all_gather = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)


class TorchPair(ShardedOptimizer):
    """The same updates, with one asynchronous collective for each unit and half. It gathers the weights in bf16."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        scatters = deque(self.start_scatter(self._pad_grad(unit)) for unit in self.units)
        sums = deque(self.finish_scatter(*scatters.popleft()) for _ in self.units)
        if not compute_global_norm(sums).isfinite():
            return
        gathers = deque(self._start_gather(unit, sums.popleft()) for unit in self.units)
        for unit in self.units:
            whole, work = gathers.popleft()
            work.wait()
            rows = len(unit.params) if unit.options["muon"] else unit.params[0].numel()
            for param, weights in zip(unit.params, unit.split(whole[:rows]), strict=True):
                param.copy_(weights)

    def start_scatter(self, grad: Tensor) -> tuple[Tensor, Any]:
        out = torch.empty_like(grad[: len(grad) // dist.get_world_size()])
        return out, _reduce_scatter(out, grad, async_op=True)

    def finish_scatter(self, out: Tensor, work: Any) -> Tensor:
        work.wait()
        return out

    def _pad_grad(self, unit: Unit) -> Tensor:
        grad = unit.take_grad().bfloat16()
        missing = -len(grad) % dist.get_world_size()
        return torch.cat([grad, grad.new_zeros(missing, *grad.shape[1:])]) if missing else grad

    def _start_gather(self, unit: Unit, total: Tensor) -> tuple[Tensor, Any]:
        state, ranks = self.state[unit.params[0]], dist.get_world_size()
        if not state:
            state.update(step=0, master=pc.own_shard(unit.join(unit.params)).to(torch.float32, copy=True))
        state["step"] += 1
        master, update = state["master"], update_muon if unit.options["muon"] else update_adamw
        update(master, total[: len(master)].float().div_(ranks), state, unit.options)
        total[: len(master)] = master
        whole = total.new_empty(ranks * len(total), *total.shape[1:])
        return whole, _all_gather(whole, total, async_op=True)


class AllToAllPair(TorchPair):
    """Scatters with an all-to-all, because gloo's reduce-scatter sends as much as an all-reduce."""

    def start_scatter(self, grad: Tensor) -> tuple[Tensor, Any]:
        out = torch.empty_like(grad)
        return out, dist.all_to_all_single(out, grad, async_op=True)

    def finish_scatter(self, out: Tensor, work: Any) -> Tensor:
        work.wait()
        return out.unflatten(0, (dist.get_world_size(), -1)).sum(0)
