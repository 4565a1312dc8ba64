"""`sync_fsdp` without a group: a pipeline as FSDP2's reduce-scatter, and a codec for its all-gather."""

from __future__ import annotations

import math
import warnings
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ptcollect.adapters.arguments import named
from ptcollect.adapters.fsdp_modules import find_units, fsdp_modules
from ptcollect.adapters.handle import Handle
from ptcollect.adapters.shard_pipelines import check_for_shards, needs_parameters, rewrite_for_shards
from ptcollect.codecs.codec import Codec
from ptcollect.codecs.names import read
from ptcollect.errors import PipelineError
from ptcollect.kernels.pool import allocate
from ptcollect.leaves.dtypes import wide_dtype
from ptcollect.reducers.between_shards import AllGather
from ptcollect.stages.pipeline import Pipeline
from ptcollect.state.formats import drop_owner
from ptcollect.state.layout import State
from ptcollect.torch_internals import when_backward_is_over
from ptcollect.torch_internals.models import FSDPUnit
from ptcollect.transforms.compress import compress


@dataclass
class _BackwardPass:
    """A step in progress. Only autograd's callbacks keep it alive, so a pass that fails leaves no state behind."""

    state: State
    skipped: int
    """The handle's count when the pass began."""


class ShardSync(Handle):
    """See `sync_fsdp`. State is kept by parameter in its unsharded shape, so it loads on any number of shards."""

    def __init__(
        self,
        pipeline: Pipeline,
        model: torch.nn.Module,
        state: State | None,
        weights: str | Codec | None,
        options: dict[str, Any],
    ) -> None:
        check_for_shards(pipeline)
        super().__init__(pipeline, options)
        gather = None if weights is None else compress(read("sync_fsdp(weights=...)", weights))(AllGather())
        if gather is not None and gather.stateful:
            raise PipelineError(
                f"sync_fsdp(weights={weights!r}): the codec is random, and forward and backward must see the same "
                'weights; use weights="int8"'
            )
        self._units = find_units(model)
        names = {id(param): name for name, param in named(model).items()}
        params = [param for unit in self._units.values() for param in unit.parameters()]
        self._names = {param.key: names[id(param.shard)] for param in params}
        self._like = {
            self._names[param.key]: torch.zeros((), dtype=wide_dtype(param.shard.dtype), device=param.device).expand(
                param.shape
            )
            for param in params
            if param.shard.requires_grad
        }
        self.state = pipeline.init(self._like)
        """This rank's state after the last backward pass."""
        if state is not None:
            self.load_state_dict(state)
        self._pass: weakref.ref[_BackwardPass] | None = None
        self._undo = ExitStack()
        for name, unit in self._units.items():
            if unit.shard_group is None:
                raise PipelineError(f"sync_fsdp: FSDP replicates {name!r} and does not shard it; use DDP or overlap")
        for name, unit in self._units.items():
            reduce = _Gradients(self, unit, name, rewrite_for_shards(pipeline, unit))
            self._undo.callback(unit.replace_collectives(reduce, gather and _Weights(self, unit, name, gather)))
        # Not now: a second sync_fsdp for the replicas may follow.
        self._warning = next(iter(fsdp_modules(model).values())).register_forward_pre_hook(self._warn_of_replicas)

    def __repr__(self) -> str:
        return f"sync_fsdp({self.pipeline!r})"

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within it, backward accumulates unsharded gradients, as under ``set_requires_gradient_sync(False)``."""
        with ExitStack() as resume:
            for unit in self._units.values():
                resume.callback(unit.pause_reduction())
            yield

    def remove(self) -> None:
        """Give FSDP its previous collectives back."""
        self._warning.remove()
        self._undo.close()

    def expect_replicas(self) -> None:
        """Do not warn of replicas: another pipeline synchronizes them."""
        self._warning.remove()

    def _update(self, pipeline: Pipeline, tree: dict[str, Tensor], group: dist.ProcessGroup) -> Any:
        """Reduce the gradients of one unit. All units of a backward pass are one step of the state."""
        running, self._pass = self._pass() if self._pass else None, None
        current = running or _BackwardPass(drop_owner(self.state), self._meter.skipped)
        options: Any = {**self._options, "group": group, "donate": True}
        tree, after = pipeline.update(tree, current.state, **options)
        if pipeline.stateful:
            current.state, self._pass = drop_owner(after) | {"step": current.state["step"]}, weakref.ref(current)
            when_backward_is_over(lambda: self._end_step(current))
        return tree

    def _end_step(self, ended: _BackwardPass) -> None:
        if self._pass is None:  # every unit asks for this call
            return
        state, self._pass = ended.state, None
        if self._meter.skipped > ended.skipped:  # a unit was not finite, so the optimizer will skip all of them
            self._meter.skipped = ended.skipped + 1
            state = self.state
        self.state = state | {"step": state["step"] + 1}

    def _warn_of_replicas(self, *_: object) -> None:
        self._warning.remove()
        units = self._units.values()
        covered = max(param.shard.device_mesh.size() for unit in units for param in unit.parameters())  # type: ignore[attr-defined]  # a DTensor
        if covered < dist.get_world_size() and not any(unit.has_replica_hook for unit in units):
            warnings.warn(
                f"{self!r}: FSDP's mesh has {covered} of {dist.get_world_size()} ranks, and no hook averages gradients "
                'with the others. If they hold replicas, add sync_fsdp(pipeline, model, mesh["replicate"]); pipeline '
                "stages and replicas under sync_params need nothing",
                RuntimeWarning,
                stacklevel=2,
            )


@dataclass
class _Collective:
    """The interface of FSDP's custom collectives."""

    handle: ShardSync
    unit: FSDPUnit
    name: str
    pipeline: Pipeline

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return allocate(math.prod(size), dtype, device).view(size)


class _Gradients(_Collective):
    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, op: Any, async_op: bool = False
    ) -> None:
        rows = input_tensor.view(group.size(), -1)
        if needs_parameters(self.pipeline):
            self._reduce_parameters(output_tensor, rows, group)
        else:
            output_tensor.copy_(self.handle._update(self.pipeline, {self.name: rows}, group)[self.name][group.rank()])
        if op != dist.ReduceOp.AVG:
            output_tensor.mul_(group.size() / (1 if op == dist.ReduceOp.SUM else self.unit.divide_factor))

    def _reduce_parameters(self, output: Tensor, rows: Tensor, group: dist.ProcessGroup) -> None:
        shapes = {self.handle._names[param.key]: param.shape for param in self.unit.parameters_being_reduced()}
        widths = [-(-shape[0] // len(rows)) * math.prod(shape[1:]) for shape in shapes.values()]  # with padding
        tree = {
            name: columns.to(wide_dtype(rows.dtype)).reshape(-1)[: math.prod(shape)].view(shape)
            for (name, shape), columns in zip(shapes.items(), torch.split(rows, widths, 1), strict=True)
        }
        tree = self.handle._update(self.pipeline, tree, group)
        for name, place in zip(shapes, torch.split(output, widths), strict=True):
            shard = tree[name].reshape(-1)[group.rank() * len(place) :][: len(place)]
            place[: len(shard)] = shard
            place[len(shard) :] = 0


class _Weights(_Collective):
    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> None:
        rows = output_tensor.view(group.size(), -1)
        # FSDP gathers mixed dtypes as bytes. With reshard_after_forward=8, a subgroup holds rounded weights already.
        if not rows.is_floating_point() or group is not self.unit.shard_group:
            dist.all_gather(list(rows), input_tensor.clone(), group=group)
            return
        rows[group.rank()] = input_tensor  # usually the same memory
        options: Any = {**self.handle._options, "group": group, "loss_scale": None, "donate": True}
        self.pipeline({self.name: rows}, **options)
