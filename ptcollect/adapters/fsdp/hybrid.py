"""Saving and loading error-feedback residuals under HSDP, in the same checkpoint format as under plain FSDP.

``attach(pipeline, model)`` may load a checkpoint on another mesh, and `torch.distributed.checkpoint` loads only the
keys that were saved. So per-rank entries are numbered by global rank, and the key of each residual records which shard
of the parameter it covers.
"""

from __future__ import annotations

import torch.distributed as dist

from ptcollect.adapters.checkpoint import find_position, find_slot, make_checkpoint
from ptcollect.adapters.fsdp.collectives import count_padded
from ptcollect.adapters.fsdp.replicas import FSDPSync
from ptcollect.adapters.fsdp.residuals import (
    average_over_shards,
    is_foreign,
    rename_residuals,
    take_means,
    warn_of_stages,
)
from ptcollect.adapters.fsdp.stages import find_holders
from ptcollect.adapters.fsdp.unmanaged import DENSE, find_widest_unit
from ptcollect.adapters.model.arguments import name_parameters
from ptcollect.adapters.model.replicas import align_replicas
from ptcollect.engine.call.resume import resolve_rank_state
from ptcollect.engine.distributed.control import find_flags
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.state.formats import drop_owner, list_shards, make_state, read_shard
from ptcollect.foundation.state.layout import Keeper, State
from ptcollect.foundation.state.partial import name_partial
from ptcollect.foundation.state.slots import Slot
from ptcollect.foundation.torch_internals.fsdp import FSDPUnit, ShardedParameter


class HybridSync(FSDPSync):
    """An `FSDPSync` between all replicas of an HSDP mesh, whose checkpoints also load on other meshes.

    It is used for pipelines that keep only elementwise state, such as error-feedback residuals; see
    `keeps_only_residuals`.
    """

    def find_slot(self, shard: str) -> Slot:
        return find_slot(None, "")

    def state_dict(self, *, gather: bool = True) -> State:
        state = self._read_for_checkpoint()
        state = make_state(state["step"], {key: state[key] for key in self.pipeline.by_state_key})
        state = rename_residuals(state, self._find_keepers(), self._name_residuals())
        holders = find_holders(self._layout) if gather and state["step"] else None
        checkpoint = make_checkpoint(self.pipeline, state, self.find_slot, holders, gather=gather)
        return self.step_state.mark_checkpoint(checkpoint)

    def load_state_dict(self, state: State) -> None:
        if not state or read_shard(state) or list_shards(state):
            super().load_state_dict(state)
            return
        warn_of_stages(state, self._layout)
        saved, state = (
            state,
            resolve_rank_state(self.pipeline, drop_owner(state), dist.get_rank(), dist.get_world_size()),
        )
        keepers, keys, shards = self._find_keepers(), self._name_residuals(), find_widest_unit(self._layout).shard_group
        if find_flags("load_state_dict", {"converts": is_foreign(state, keepers, keys)}, shards):
            state |= {key: self._convert(state[key], stage) for key, stage in keepers.items()}
        state = rename_residuals(state, keepers, {key: name for name, key in keys.items()})
        stages = {key: state[key] for key in self.pipeline.by_state_key}
        owner = find_position(self._options["group"]) if keepers else None
        super().load_state_dict(make_state(state["step"], stages, self.shard, owner))
        self.step_state.read_mark(saved)
        for key in keepers if self._unmanaged else ():  # their copies stay equal only if the residuals are
            residuals = {name: each for name, each in self.state[key]["residual"].items() if name in self._unmanaged}
            align_replicas(DENSE, residuals, shards, "broadcast")

    def _find_keepers(self) -> dict[str, Keeper]:
        return {key: stage for key, stage in self.pipeline.by_state_key.items() if "residual" in stage.merges}

    def _list_parameters(self) -> dict[FSDPUnit, dict[str, ShardedParameter]]:
        names = {id(param): name for name, param in name_parameters(self.model).items()}
        units = self._layout.units.values()
        return {unit: {names[id(param.shard)]: param for param in unit.parameters()} for unit in units}

    def _name_residuals(self) -> dict[str, str]:
        keys = {}
        for unit, params in self._list_parameters().items():
            index, count = unit.shard_group.rank(), unit.shard_group.size()
            for name, param in params.items():
                keys[name] = name_partial(name, range(index, index + 1), count, param.shape, count / unit.mean_multiple)
        return keys

    def _convert(self, stage_state: State, stage: Keeper) -> State:
        """Return a stage's loaded state with its error-feedback residuals resharded for this rank.

        The saved residuals may have any layout. They are first averaged over the shard group.
        """
        shards = {}
        for unit, params in self._list_parameters().items():
            stage_state, means = take_means(stage_state, stage, params, unit)
            for name, mean in means.items():
                start = unit.shard_group.rank() * count_padded(params[name], unit.shard_group.size())
                like = local(params[name].shard)
                shards[name] = mean[start:][: like.numel()].view(like.shape) * unit.mean_multiple
        means = average_over_shards(
            stage.opened(stage_state)["residual"], self._unmanaged, find_widest_unit(self._layout)
        )
        shards |= {name: mean.view(self._unmanaged[name].shape) for name, mean in means.items()}
        return stage.closed(stage_state | {"residual": shards})
