"""The checkpoint of error feedback between HSDP's replicas, which has the keys of the one between shards.

``attach(pipeline, model)`` may have saved a checkpoint between shards that it loads between replicas, and
`torch.distributed.checkpoint` loads only the keys that were saved. So slots are numbered by global rank in both. The
option `_REPLICA_SIZE` says that a slot holds the residuals of one shard; every other reader refuses it.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import torch.distributed as dist

from ptcollect.adapters.checkpoint import find_position, find_slot, make_checkpoint
from ptcollect.adapters.fsdp.collectives import count_padded
from ptcollect.adapters.fsdp.replicas import FSDPSync
from ptcollect.adapters.fsdp.shards import find_holders, find_widest_unit
from ptcollect.adapters.fsdp.unmanaged import DENSE
from ptcollect.adapters.model.arguments import named
from ptcollect.adapters.model.replicas import align_replicas
from ptcollect.errors import PipelineError
from ptcollect.leaves.dtensors import local
from ptcollect.leaves.tree import Leaves
from ptcollect.stages.pipeline import Pipeline
from ptcollect.state.formats import add_option, drop_owner, list_shards, make_state, read_shard, remove_option
from ptcollect.state.layout import State
from ptcollect.state.slots import Slot
from ptcollect.step.resume import resumed
from ptcollect.torch_internals.fsdp import FSDPUnit

_REPLICA_SIZE = "ranks_per_replica"


def keeps_only_residuals(pipeline: Pipeline) -> bool:
    """Whether `pipeline` has state, of no other kind than built-in stages keep between shards."""
    is_elementwise = all(stage.elementwise for stage in pipeline.all_stages())
    return pipeline.stateful and is_elementwise and all(stage.is_builtin for stage in pipeline.keepers)


class HybridSync(FSDPSync):
    """`FSDPSync` between all replicas of an HSDP mesh, for a pipeline that `keeps_only_residuals`."""

    def find_slot(self, shard: str) -> Slot:
        return find_slot(None, "")

    def state_dict(self, *, gather: bool = True) -> State:
        state = make_state(self.state["step"], {key: self.state[key] for key in self.pipeline.by_state_key})
        checkpoint = make_checkpoint(self.pipeline, state, self.find_slot, find_holders(self._layout), gather=gather)
        return add_option(checkpoint, self.pipeline.by_state_key, _REPLICA_SIZE, self._count_ranks_per_replica())

    def load_state_dict(self, state: State) -> None:
        if not state or read_shard(state) or list_shards(state):
            super().load_state_dict(state)
            return
        checkpoint, size = remove_option(state, _REPLICA_SIZE)
        if size is not None:
            self._check_mesh(size, checkpoint["ranks"])
        state = resumed(self.pipeline, drop_owner(checkpoint), dist.get_rank(), dist.get_world_size())
        keepers = {key: stage for key, stage in self.pipeline.by_state_key.items() if "residual" in state[key]}
        for key, stage in keepers.items():
            # Zeros may have the shapes of another shard: they stand in for a rank that has saved nothing.
            nonzero = {name: each for name, each in stage.opened(state[key])["residual"].items() if each.any()}
            if size is None:
                state[key] = stage.closed(state[key] | {"residual": self._scatter_residuals(nonzero)})
            else:
                state[key] = state[key] | {"residual": {name: state[key]["residual"][name] for name in nonzero}}
        stages = {key: state[key] for key in self.pipeline.by_state_key}
        owner = find_position(self._options["group"]) if keepers else None
        super().load_state_dict(make_state(state["step"], stages, self.shard, owner))
        for key in keepers if self._unmanaged else ():  # their copies stay equal only if the residuals are
            residuals = {name: each for name, each in self.state[key]["residual"].items() if name in self._unmanaged}
            align_replicas(DENSE, residuals, find_widest_unit(self._layout).shard_group, "broadcast")

    def _count_ranks_per_replica(self) -> int:
        return dist.get_world_size() // len(self.peers)

    def _check_mesh(self, saved_size: int, saved_ranks: int) -> None:
        """Raise unless the slots that this rank reads are those of its shard."""
        size, world = self._count_ranks_per_replica(), dist.get_world_size()
        is_outermost = self.peers == frozenset(range(dist.get_rank() % size, world, size))
        if saved_size != size or (saved_ranks != world and not is_outermost):
            raise PipelineError(
                f"expected residuals of {world // size} replicas of {size} ranks, got {saved_ranks // saved_size} of "
                f"{saved_size}; only the number of replicas can change, and only if that is the mesh's first dim. Load "
                "them on the mesh that saved them, or start with a fresh state"
            )

    def _scatter_residuals(self, residuals: Leaves) -> Leaves:
        """Return this rank's shards of the replica's mean of unsharded `residuals`, which preserves their total."""
        names, shards = {id(param): name for name, param in named(self.model).items()}, {}
        for unit in self._layout.units.values():
            params = {names[id(param.shard)]: param for param in unit.parameters()}
            for name, param in params.items():
                if name in residuals and residuals[name].numel() != math.prod(param.shape):
                    raise PipelineError(
                        f"expected a residual of shape {param.shape} for {name!r}, got {tuple(residuals[name].shape)}; "
                        "load the state into the model that it was saved from"
                    )
            for name, mean in _average_over_shards(residuals, params, unit).items():
                start = unit.shard_group.rank() * count_padded(params[name], unit.shard_group.size())
                like = local(params[name].shard)
                shards[name] = mean[start:][: like.numel()].view(like.shape) * unit.mean_multiple
        means = _average_over_shards(residuals, self._unmanaged, find_widest_unit(self._layout))
        return shards | {name: mean.view(self._unmanaged[name].shape) for name, mean in means.items()}


def _average_over_shards(residuals: Leaves, names: Collection[str], unit: FSDPUnit) -> Leaves:
    """Return the flat means of the `residuals` called `names` that any rank of the unit's shard group has."""
    tree = {name: residuals[name].reshape(-1).to(unit.device) if name in residuals else None for name in names}
    means = DENSE(tree, group=unit.shard_group, missing="zeros") if tree else {}
    return {name: mean for name, mean in means.items() if mean is not None}
