"""The layout of error-feedback residuals between FSDP2's shards, and the conversion of states with another layout."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

import torch
import torch.distributed as dist

from ptcollect.adapters.fsdp.collectives import count_padded
from ptcollect.adapters.fsdp.pipelines import keeps_only_residuals
from ptcollect.adapters.fsdp.unmanaged import DENSE
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.engine.call.control import Control
from ptcollect.engine.dispatch import run_for_adapter
from ptcollect.engine.distributed.control import find_flags
from ptcollect.engine.distributed.engine import send_control
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.leaves.dtypes import wide_dtype
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.formats import read_world_size
from ptcollect.foundation.state.layout import Keeper, State
from ptcollect.foundation.state.partial import complete_residuals, name_partial, read_path
from ptcollect.foundation.torch_internals.fsdp import FSDPUnit, ShardedParameter
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.nodes import Grid
from ptcollect.stages.pipeline import Pipeline

_MIN_GRID = 4  # ranks: two nodes of two
_TRAINED_BYTES = 16  # for a parameter: its float32 value, its gradient and Adam's two moments


async def _read_grid(context: Context) -> Grid | None:
    return None if context.find_nodes is None else context.find_nodes(context.axis(None, "read_grid")).grid


def find_grid(group: Any) -> Grid | None:
    """Return the ranks of `group` as a regular grid of nodes and local ranks, or None. All its ranks must call this."""
    if group.size() < _MIN_GRID:
        return None
    grid: Grid | None = send_control(Control("read_grid()", exchange=_read_grid), {"group": group}).result
    return grid


def find_grids(pipeline: Pipeline, layout: ModelLayout) -> dict[Any, Grid]:
    """Return, for each shard group, how its ranks are laid out across nodes.

    Only groups in which the ranks of a node can split the error-feedback residuals are included.
    """
    has_residuals = any("residual" in each.merges for each in pipeline.keepers)
    if not (has_residuals and keeps_only_residuals(pipeline)):
        return {}
    groups = dict.fromkeys(unit.shard_group for unit in layout.units.values())
    return {group: grid for group in groups if (grid := find_grid(group)) is not None}


class ShardResiduals:
    """Manages the error-feedback residuals of a pipeline that runs as FSDP2's reduce-scatter.

    If a shard group has a node layout in `grids`, each of its ranks keeps only a part of each residual. Otherwise each
    rank keeps full-size residuals. During a step, residuals are keyed by parameter name. In a stored state, the key of
    a partial residual also names the shards that it covers; see `name_partial`.
    """

    def __init__(
        self, pipeline: Pipeline, units: Collection[FSDPUnit], names: Mapping[int, str], grids: Mapping[Any, Grid]
    ) -> None:
        self._keepers = {key: stage for key, stage in pipeline.by_state_key.items() if "residual" in stage.merges}
        self._grids = grids
        self._params = {unit: {names[param.key]: param for param in unit.parameters()} for unit in units}
        self._keys: dict[str, str] = {}
        for unit, params in self._params.items():
            if (grid := grids.get(unit.shard_group)) is not None:
                shards, count = self._list_shards(unit), unit.shard_group.size()
                for name, param in params.items():
                    self._keys[name] = name_partial(name, shards, count, param.shape, grid.node_size)

    def _list_shards(self, unit: FSDPUnit) -> range:
        return self._grids[unit.shard_group].list_between(unit.shard_group.rank())

    def make_templates(self) -> Leaves:
        """Return zero templates, expanded from a scalar, in the shape of each trainable parameter's pipeline state."""
        templates = {}
        for unit, params in self._params.items():
            grid, count = self._grids.get(unit.shard_group), unit.shard_group.size()
            for name, param in params.items():
                if param.shard.requires_grad:
                    zero = torch.zeros((), dtype=wide_dtype(param.shard.dtype), device=param.device)
                    shape = param.shape if grid is None else (grid.nodes, count_padded(param, count))
                    templates[name] = zero.expand(shape)
        return templates

    def to_stored(self, state: State) -> State:
        """Return `state` with its residuals renamed for storage.

        If a residual covers only some shards of its parameter, its new key lists those shards.
        """
        return rename_residuals(state, self._keepers, self._keys)

    def from_stored(self, state: State) -> State:
        """Undo `to_stored`."""
        return rename_residuals(state, self._keepers, {key: name for name, key in self._keys.items()})

    def convert(self, state: State) -> State:
        """Return the loaded `state` with its error-feedback residuals resharded to the parts that this rank keeps.

        All ranks must call this: a conversion averages the residuals over the shards, which preserves their total.
        """
        state = dict(state)
        for group in self._grids:
            units = [unit for unit in self._params if unit.shard_group is group]
            residual_keys = {name: self._keys[name] for unit in units for name in self._params[unit]}
            converts = find_flags(
                "load_state_dict", {"converts": is_foreign(state, self._keepers, residual_keys)}, group
            )
            for unit in units if converts else ():
                for key, stage in self._keepers.items():
                    state[key] = self._convert_unit(state[key], stage, unit)
        return state

    def _convert_unit(self, stage_state: State, stage: Keeper, unit: FSDPUnit) -> State:
        params, shards, count = self._params[unit], self._list_shards(unit), unit.shard_group.size()
        stage_state, means = take_means(stage_state, stage, params, unit)
        partial = {}
        for name, mean in means.items():
            rows = torch.nn.functional.pad(mean, (0, count * count_padded(params[name], count) - mean.numel()))
            partial[self._keys[name]] = rows.view(count, -1)[shards.start : shards.stop : shards.step].clone()
        return stage_state | {"residual": stage_state["residual"] | stage.closed({"residual": partial})["residual"]}

    def warn_of_size(self, owner: str, state: State) -> None:
        """Warn if the residuals in `state` take more memory than this rank's share of the model and Adam's state."""
        names = {self._keys.get(name, name) for params in self._params.values() for name in params}
        size = sum(x.nbytes for key in self._keepers for name, x in state[key]["residual"].items() if name in names)
        share = sum(
            (_TRAINED_BYTES if param.shard.requires_grad else param.shard.itemsize)
            * count_padded(param, unit.shard_group.size())
            for unit, params in self._params.items()
            for param in params.values()
        )
        if size > share:
            warn_caller(
                f"{owner}: each rank keeps {size / 1e9:.3g} GB of residuals, and twice that during backward, "
                f"which is more than the {share / 1e9:.3g} GB of its weights, gradients and Adam's state. To "
                'avoid residuals, use "sqrt8"; under HSDP, the residuals are sharded too',
                RuntimeWarning,
            )


def warn_of_stages(state: State, layout: ModelLayout) -> None:
    """Warn if `state` was saved at another world size and the model spans only some of the ranks.

    Under pipeline parallelism, this rank would then load state that was saved by ranks with other layers.
    """
    world, saved = dist.get_world_size(), read_world_size(state, dist.get_world_size())
    if saved != world and state["step"] and count_holders(layout) < world:
        warn_caller(
            f"the checkpoint is of {saved} ranks, and this model is on only some of the current {world} ranks. If the "
            "other ranks hold other pipeline-parallel stages, the error-feedback residuals are not restored "
            "correctly; call reset() on the handle to drop them",
            RuntimeWarning,
        )


def count_holders(layout: ModelLayout) -> int:
    """Return over how many ranks FSDP and tensor parallelism spread the model."""
    shards: list[Any] = [shard for unit in layout.units.values() for shard in unit.list_shards()]
    return max(int(shard.device_mesh.size()) for shard in shards)


def rename_residuals(state: State, stages: Collection[str], keys: Mapping[str, str]) -> State:
    """Return `state` with the error-feedback residuals of `stages` renamed; `keys` maps old names to new ones."""
    if not keys:
        return state
    state = dict(state)
    for stage in stages:
        residuals = {keys.get(key, key): each for key, each in state[stage]["residual"].items()}
        state[stage] = state[stage] | {"residual": residuals}
    return state


def is_foreign(state: State, stages: Collection[str], keys: Mapping[str, str]) -> bool:
    """Return whether the residuals in `state` were saved with a different sharding than this rank uses.

    A residual's key encodes its sharding, and `keys` has the expected key for each parameter.
    """
    return any(keys.get(read_path(key), key) != key for stage in stages for key in state[stage]["residual"])


def take_means(
    own: State, stage: Keeper, params: Mapping[str, ShardedParameter], unit: FSDPUnit
) -> tuple[State, Leaves]:
    """Extract the residuals of `params` from the stage state `own`, and average them over the shard group.

    Return the remaining state, and the averaged residuals as flat, unsharded tensors.

    Raises:
        PipelineError: a residual does not have the shape of its parameter.
    """
    others = dict(complete_residuals(own, stage, params)["residual"])
    whole = stage.opened({"residual": {name: others.pop(name) for name in params if name in others}})["residual"]
    for name, residual in whole.items():
        if residual.shape not in (params[name].shape, (math.prod(params[name].shape),)):  # packed ones are flat
            raise PipelineError(
                f"expected a residual of shape {params[name].shape} for {name!r}, got {tuple(residual.shape)}; load "
                "the state into the model that it was saved from, and keep the number of shards unchanged for "
                "parameters that are sharded along a dim other than 0"
            )
    return own | {"residual": others}, average_over_shards(whole, params, unit)


def average_over_shards(residuals: Leaves, names: Collection[str], unit: FSDPUnit) -> Leaves:
    """Average the residuals in `names` over the unit's shard group, and return them flattened.

    A residual that is missing on all ranks is left out.
    """
    tree = {name: residuals[name].reshape(-1).to(unit.device) if name in residuals else None for name in names}
    means = run_for_adapter(DENSE, tree, None, {"group": unit.shard_group, "missing": "zeros"}).tree if tree else {}
    return {name: mean for name, mean in means.items() if mean is not None}
