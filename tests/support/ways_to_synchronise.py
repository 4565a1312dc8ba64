"""Ways to synchronise gradients, with one interface, so that the same training loop runs with each."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc


class Plain:
    """The baseline that synchronizes gradients with plain DDP, and defines the interface for the other methods."""

    def __init__(self, sync: pc.Pipeline) -> None:
        self.sync = sync
        self.began: dict[str, Tensor] = {}

    def begin(
        self,
        model: nn.Module,
        *,
        scale: Callable[[], float] | None = None,
        limit: float | None = None,
        group: Any = None,
        state: Any = None,
        own: Sequence[str] = (),
        **ddp: Any,
    ) -> nn.Module:
        """Set up gradient synchronization for `model`, and return the module to call in its place.

        Args:
            model: the model whose gradients are synchronized.
            scale: a function that returns the loss scale.
            limit: the maximum norm of the mean gradient.
            group: the ranks that train.
            state: a state that `saved` returned.
            own: the names of rank-local parameters, which are not synchronized.
            **ddp: options that DDP needs for this loop.
        """
        self.model, self.scale, self.limit, self.group = model, scale, limit, group
        self.own = own
        self.began = self.began or {name: p.detach().clone() for name, p in model.named_parameters()}
        self.pipeline = self.sync if limit is None else pc.chain(self.sync, pc.clip_by_global_norm(limit))
        return self.around(model, state, ddp)

    def around(self, model: nn.Module, state: Any, ddp: dict[str, Any]) -> nn.Module:
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, self.own)
        self.net = DistributedDataParallel(model, process_group=self.group, **ddp)
        return self.net

    def read_loss_scale(self) -> float:
        """Return the current loss scale, or 1.0 without one."""
        return 1.0 if self.scale is None else self.scale()

    def no_sync(self) -> Any:
        """Return the context manager that disables synchronization, for all backward passes of a step but the last."""
        return self.net.no_sync()

    def finish(self) -> None:
        """Finalize the gradients between the last backward pass and the optimizer step, clipping them if requested."""
        if self.limit is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.limit * self.read_loss_scale())

    def saved(self) -> Any:
        """Return the synchronization state to store in a checkpoint; plain DDP has none."""


class Hook(Plain):
    """Synchronizes gradients with a DDP comm hook from `as_ddp_hook`."""

    def around(self, model: nn.Module, state: Any, ddp: dict[str, Any]) -> nn.Module:
        net = super().around(model, state, ddp)
        self.handle = pc.as_ddp_hook(self.pipeline, net, state, loss_scale=self.scale)
        net.register_comm_hook(None, self.handle)
        return net

    def finish(self) -> None:
        pass

    def saved(self) -> Any:
        return self.handle.state_dict()

    def state(self) -> Any:
        """Return this rank's current pipeline state."""
        return self.handle.state


class Overlap(Hook):
    """Synchronizes gradients during backward with `pc.overlap`, without DDP."""

    def around(self, model: nn.Module, state: Any, ddp: dict[str, Any]) -> nn.Module:
        shared = {name: p for name, p in model.named_parameters() if name not in self.own} if self.own else model
        self.handle = pc.overlap(self.pipeline, shared, state, group=self.group, loss_scale=self.scale)
        return model

    def no_sync(self) -> Any:
        return self.handle.no_sync()

    def finish(self) -> None:
        self.handle.wait()


class Loop(Hook):
    """Synchronizes with `sync_grads`, and checks that the residuals equal the accumulated compression error."""

    due: Tensor | float = 0.0
    kept: Any = None

    def around(self, model: nn.Module, state: Any, ddp: dict[str, Any]) -> nn.Module:
        self.kept = state
        if self.own:
            self.pipeline = pc.partition({**dict.fromkeys(self.own, pc.chain()), "*": self.pipeline})
        return model

    def no_sync(self) -> Any:
        return contextlib.nullcontext()

    def finish(self) -> None:
        params = {name.replace("_orig_mod.", ""): p for name, p in self.model.named_parameters()}
        given = flat(params, {name: p.grad for name, p in params.items()})
        self.kept = pc.sync_grads(self.pipeline, self.model, self.kept, group=self.group, loss_scale=self.scale)
        synced = flat(params, {name: p.grad for name, p in params.items()})
        if self.limit is not None or not synced.isfinite().all():
            return
        residual = flat(params, self.kept["error_feedback"]["residual"] if self.kept else {})
        means = torch.stack([(given - synced) / self.read_loss_scale(), residual])
        dist.all_reduce(means, group=self.group)
        step_error, residual = means / dist.get_world_size(self.group)
        self.due += step_error
        if dist.get_rank() == 0:  # other ranks may have joined later
            off = (self.due - residual).abs().max()
            assert off <= 1e-6, f"off by {off}: due are {self.due}, and owed {residual}"

    def saved(self) -> Any:
        return pc.consolidate(self.pipeline, self.kept, self.group)

    def state(self) -> Any:
        return self.kept


def flat(params: dict[str, Tensor], leaves: dict[str, Tensor | None]) -> Tensor:
    """Concatenate `leaves` into one float64 vector in the order of `params`, with zeros for missing leaves."""
    filled = [
        torch.zeros_like(p) if leaves.get(name) is None else leaves[name].to(p.device) for name, p in params.items()
    ]
    return torch.cat([leaf.to_dense().flatten() for leaf in filled]).double()


class FSDP(Hook):
    """Synchronizes two FSDP2 replicas with `sync_fsdp`; each replica is sharded over half of the ranks."""

    def around(self, model: nn.Module, state: Any, ddp: dict[str, Any]) -> nn.Module:
        self.cut(model)
        self.handle = pc.sync_fsdp(self.pipeline, model, self.group, state, loss_scale=self.scale)
        return model

    def cut(self, model: nn.Module) -> None:
        """Apply `fully_shard` along the shard dim only, leaving the averaging between replicas to ptcollect."""
        device = next(model.parameters()).device.type
        mesh = init_device_mesh(device, (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))
        for part in (*model.children(), model):
            fully_shard(part, mesh=mesh["shard"])
        self.group = mesh["replicate"]

    def no_sync(self) -> Any:
        return self.handle.no_sync()


class FSDPLoop(FSDP):
    """Synchronizes the gradients of an FSDP2 model with `sync_grads`."""

    def around(self, model: nn.Module, state: Any, ddp: dict[str, Any]) -> nn.Module:
        self.cut(model)
        with pytest.raises(pc.PipelineError, match="sync_fsdp"):
            pc.overlap(self.pipeline, model, group=self.group)
        self.model, self.kept = model, state
        return model

    def no_sync(self) -> Any:
        return contextlib.nullcontext()

    def finish(self) -> None:
        self.kept = pc.sync_grads(self.pipeline, self.model, self.kept, group=self.group, loss_scale=self.scale)

    def state(self) -> Any:
        return self.kept
