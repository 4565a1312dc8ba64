"""`ModelLayout`: for each tensor of a model, which ranks replicate it, and which wrapper averages or shards it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Literal
from weakref import WeakSet

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy

from ptcollect.adapters.model.arguments import Parameters, name_parameters
from ptcollect.adapters.model.fsdp_modules import find_added, find_units, fsdp_modules
from ptcollect.adapters.model.ranks import find_ranks_along, ranks_of
from ptcollect.adapters.model.wrappers import find_ddps, find_fsdp1, register_wrapper
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.buffers import find_ignored
from ptcollect.foundation.leaves.dtensors import has_dtensors, is_dtensor
from ptcollect.foundation.leaves.modules import ddp_of
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group
from ptcollect.foundation.torch_internals.fsdp import FSDPUnit, fsdp1_replicate_group
from ptcollect.foundation.torch_internals.models import (
    ddp_bucketed_parameters,
    ddp_has_run,
    ddp_hooks,
    list_replicate_excluded,
)
from ptcollect.stages.comm.context import Context
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent


@dataclass(frozen=True, eq=False)
class Wrapper:
    """Describes a DDP or FSDP wrapper: its parameters, and the ranks over which it averages or shards them.

    The sharding of a DTensor parameter is also recorded in the DTensor itself.
    """

    kind: Literal["DDP", "FSDP", "FullyShardedDataParallel"]
    module: Any
    """The wrapping module; for FSDP2, the `FSDPUnit`."""
    list_parameters: Callable[[], Iterable[Tensor]]
    averages: frozenset[int]
    """The ranks that hold the same values, and whose gradients it averages."""
    shards: frozenset[int] = frozenset()
    """The ranks over which the wrapper shards the parameters."""
    is_running: bool = True
    """False for a DDP whose latest forward pass did not prepare an all-reduce."""


@dataclass(eq=False)
class Claim:
    """A record of the parameters and ranks that an attachment synchronizes, active from `publish` until `withdraw`."""

    owner: str
    level: Literal["shards", "replicas", "gradients", "weights"]
    ranks: frozenset[int]
    parameters: Leaves

    def publish(self) -> None:
        """Register this claim, so that it appears in `ModelLayout.claims` for any of its parameters."""
        _claims.add(self)

    def withdraw(self) -> None:
        """Undo `publish`."""
        _claims.discard(self)


_claims: WeakSet[Claim] = WeakSet()
ids_with_rounds: set[int] = set()
"""The parameters on which `sync_params` has run a parameter pipeline. Weak references would break ``swap_tensors``."""


@dataclass(frozen=True, eq=False)
class ModelLayout:
    """A snapshot of how a model's parameters are replicated and sharded, computed lazily and without communication."""

    parameters: Leaves
    module: nn.Module | None = None

    @cached_property
    def plain_parameters(self) -> Leaves:
        """The parameters that can be compared and sent: neither lazy ones, nor frozen ones in custom formats."""
        params = {name: param for name, param in self.parameters.items() if not is_lazy(param)}
        plain = (Tensor, nn.Parameter)
        return {name: p for name, p in params.items() if p.requires_grad or type(p) in plain or is_dtensor(p)}

    @cached_property
    def ddps(self) -> list[DistributedDataParallel]:
        """The DDP modules around or inside the model, the newest first."""
        return find_ddps(self.parameters.values())

    @cached_property
    def units(self) -> dict[str, FSDPUnit]:
        """The units of FSDP2, by the name of their module."""
        return {} if self.module is None else find_units(self.module)

    @cached_property
    def wrappers(self) -> list[Wrapper]:
        """All DDP and FSDP wrappers that average or shard some of the parameters."""
        return list(self._find_wrappers())

    def _find_wrappers(self) -> Iterator[Wrapper]:
        for ddp in self.ddps:
            is_running = ddp_has_run(ddp) and ddp.require_forward_param_sync
            yield Wrapper("DDP", ddp, partial(ddp_bucketed_parameters, ddp), find_ddp_ranks(ddp), is_running=is_running)
        for fsdp in find_fsdp1(self.parameters.values()):
            shards = ranks_of(None if fsdp.sharding_strategy.name == "NO_SHARD" else fsdp.process_group)
            replicas = ranks_of(fsdp1_replicate_group(fsdp))
            yield Wrapper("FullyShardedDataParallel", fsdp, fsdp.parameters, replicas, shards)
        if not has_dtensors(self.parameters.values()):  # FSDP2's shards are DTensors
            return
        for unit in self.units.values():
            yield Wrapper("FSDP", unit, unit.list_shards, ranks_of(unit.replicate_group), ranks_of(unit.shard_group))

    @property
    def claims(self) -> list[Claim]:
        """The claims of all attachments that currently synchronize any of the trainable parameters."""
        ids = {id(param) for param in self.parameters.values() if param.requires_grad}
        return [claim for claim in list(_claims) if not ids.isdisjoint(map(id, claim.parameters.values()))]

    @cached_property
    def excluded_by_replicate(self) -> set[int]:
        """The ids of the parameters in the ``ignored_modules`` of ``replicate()`` that no other wrapper manages."""
        ids = set() if self.module is None else set(map(id, list_replicate_excluded(self.module)))
        return ids and ids - {id(param) for wrapper in self.wrappers for param in wrapper.list_parameters()}

    @cached_property
    def ignored(self) -> frozenset[str]:
        """The parameters that the user has excluded from DDP or FSDP2, because they differ between its ranks."""
        if self.module is None:
            return frozenset()
        ids = find_ignored(self.module) | self.excluded_by_replicate
        if self.units:
            inside = {id(p): p for each in fsdp_modules(self.module).values() for p in each.parameters()}
            shards = {id(shard) for unit in self.units.values() for shard in unit.list_shards()}
            plain = {key for key in inside.keys() - shards if not is_dtensor(inside[key])}
            added = plain & find_added(self.module) if plain else set()
            # What a unit's module holds, but the unit does not shard, was ignored, unless it was added later.
            ids = (ids | (inside.keys() - added)) - shards
        return frozenset(name for name, param in self.parameters.items() if id(param) in ids)

    @cached_property
    def shared(self) -> Leaves:
        """The parameters that the adapters synchronize: all plain ones that are not `ignored`."""
        return {name: param for name, param in self.plain_parameters.items() if name not in self.ignored}

    @cached_property
    def possibly_added(self) -> Leaves:
        """The parameters that seem to be excluded from DDP or FSDP2, but may just have been added after wrapping.

        They are a subset of `ignored`. torch does not record enough to tell the two cases apart.
        """
        if self.module is None or not self.ignored:
            return {}
        declared = find_ignored(self.module) | set(map(id, list_replicate_excluded(self.module, only_certain=True)))
        params = {name: param for name, param in self.plain_parameters.items() if name in self.ignored}
        return {name: param for name, param in params.items() if id(param) not in declared and not is_dtensor(param)}

    @cached_property
    def unmanaged(self) -> Leaves:
        """The parameters that no wrapper manages, and that the user has not excluded."""
        ids = {id(param) for wrapper in self.wrappers for param in wrapper.list_parameters()}
        return {name: p for name, p in self.shared.items() if id(p) not in ids}

    def find_rank_local(self, pipeline: Pipeline, group: Group | None) -> frozenset[str]:
        """Return the names of the rank-local parameters, which `pipeline` must not synchronize.

        A parameter is rank-local if DDP or FSDP2 ignores it, and `pipeline` would combine it over all ranks of that
        same wrapper. Combining it over other ranks, as for experts replicated across nodes, is assumed to be intended.
        """
        if not self.ignored or not pipeline.communicates:
            return frozenset()
        groups = [ranks_of(ddp.process_group) for ddp in self.ddps] + [each.shards for each in self.wrappers]
        groups = [ranks for ranks in groups if ranks] or [frozenset()]
        sent = find_routes(pipeline, {name: self.parameters[name] for name in self.ignored}, group)
        peers = {name: find_ranks_along([axis for axis in sent if name in sent[axis]], group) for name in self.ignored}
        return frozenset(name for name in peers if any(len(each) != 1 and each <= peers[name] for each in groups))


def describe_model(source: Parameters) -> ModelLayout:
    """Return the layout of a module, or of parameters in any form that adapters take.

    Raises:
        TypeError: `source` is neither.
    """
    register_wrapper(source)
    register_wrapper(ddp_of(source))
    return ModelLayout(name_parameters(source), source if isinstance(source, nn.Module) else None)


def find_routes(pipeline: Pipeline, tensors: Mapping[str, Tensor], group: Group | None) -> Sent:
    """Return, for each mesh dim, the names of the `tensors` that `pipeline` synchronizes along that dim.

    Raises:
        PipelineError: `pipeline` cannot send these tensors.
    """
    context = Context(axes_of(group))
    with suppress(PipelineError):  # a partition needs no rule for what is not trained
        return pipeline.sent(frozenset(tensors), context)
    return pipeline.sent(frozenset(name for name, each in tensors.items() if each.requires_grad), context)


def find_ddp_ranks(ddp: DistributedDataParallel) -> frozenset[int]:
    """Return the ranks over which `ddp` is known to average."""
    for hook in ddp_hooks(ddp):
        if hasattr(hook, "find_ranks_for"):  # a pipeline
            return frozenset(hook.find_ranks_for(ddp))
        if hook is not None and not hook.__module__.endswith(("default_hooks", "powerSGD_hook", "quantization_hooks")):
            return frozenset()
    return ranks_of(getattr(ddp, "process_group", None))


def find_replica_group(layout: ModelLayout) -> Any:
    """Return the process group of the replicas, or None unless there are several and all FSDP units share it."""
    groups = {ranks_of(unit.mesh_replicate_group): unit.mesh_replicate_group for unit in layout.units.values()}
    if len(groups) != 1:
        return None
    ranks, group = groups.popitem()
    return group if len(ranks) > 1 else None
