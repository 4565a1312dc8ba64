"""`sync_fsdp` with a group: at the end of a step, a pipeline averages each rank's shards with those of its replicas."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.distributed.device_mesh import DeviceMesh

from ptcollect.adapters.fsdp.steps import Step, StepWatcher
from ptcollect.adapters.handle import Handle
from ptcollect.adapters.model.arguments import named
from ptcollect.adapters.model.conflicts import refuse_dtensor_shards, refuse_hsdp
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.replicas import compare_replicas
from ptcollect.adapters.plain.sync_grads import sync_grads
from ptcollect.errors import PipelineError
from ptcollect.leaves.dtensors import is_dtensor
from ptcollect.leaves.tree import Leaves
from ptcollect.options import Group
from ptcollect.stages.pipeline import Pipeline
from ptcollect.state.formats import drop_owner
from ptcollect.state.layout import State


class FSDPSync(Handle):
    """See `sync_fsdp`. The parameters `unmanaged`, which FSDP does not shard, take part too."""

    def __init__(self, pipeline: Pipeline, layout: ModelLayout, options: dict[str, Any], unmanaged: Leaves) -> None:
        super().__init__(pipeline, options)
        self.model: Any = layout.module
        self.options, self._unmanaged, group = self._options, unmanaged, options["group"]
        params = self._select_parameters()
        _check_start(pipeline, layout, params, group)
        self._like = {name: param.detach() for name, param in params.items()}
        self._options = self.options | {"group": _select_replica_dims(pipeline, group)}  # whose state it is
        self.state = self._init_state()
        """The pipeline's state after the last step, of this rank's shards."""
        self._paused = False
        self._undo = ExitStack()
        self._watcher = StepWatcher(layout, self._undo, Step, self._synchronize)
        self._watcher.watch_reductions()
        self._watcher.watch_gradients(unmanaged.values())
        for unit in layout.units.values():
            self._undo.callback(unit.note_replicas())

    def __repr__(self) -> str:
        return f"sync_fsdp({self.pipeline!r})"

    def load_state_dict(self, state: State) -> None:
        """Resume from `state`: what `state_dict` returned, with any number of replicas, or this rank's ``.state``.

        Raises:
            PipelineError: it is not a state of this pipeline, or of a model cut into another number of shards.
        """
        if self._options["group"] is self.options["group"]:
            super().load_state_dict(state)
        else:  # a call counts the ranks of all dims, and a checkpoint replicas
            super().load_state_dict(drop_owner(state))
            self.state = drop_owner(self.state)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within it, backward only adds up this replica's gradients; the next backward outside synchronises the sum."""
        before, self._paused = self._paused, True
        try:
            yield
        finally:
            self._paused = before

    def remove(self) -> None:
        """Stop synchronizing the replicas."""
        self._undo.close()

    def _synchronize(self, _: Step) -> None:
        if not self._paused and (params := self._select_parameters()):
            self.state = sync_grads(self.pipeline, params, self.state, **self.options, donate=True)
            self.steps += 1

    def _select_parameters(self) -> Leaves:
        params = named(self.model).items()
        return {name: p for name, p in params if p.requires_grad and (is_dtensor(p) or name in self._unmanaged)}


def _select_replica_dims(pipeline: Pipeline, group: Group | None) -> Group | None:
    """Return the dims of `group` that the pipeline sends along."""
    axes = tuple(dict.fromkeys(stage.axis for stage in pipeline.all_stages() if stage.sends and stage.axis))
    if isinstance(group, DeviceMesh) and 0 < len(axes) < group.ndim:
        return group[axes]
    return group


def _check_start(pipeline: Pipeline, layout: ModelLayout, params: Leaves, group: Group | None) -> None:
    """Raise unless the replicas are equal, and only the pipeline synchronizes them."""
    if meta := next((name for name, param in params.items() if param.is_meta), None):
        raise PipelineError(
            f"sync_fsdp: parameter {meta!r} has no values yet; call it after model.to_empty(...) and the "
            "initialisation, or after loading the weights"
        )
    refuse_dtensor_shards(pipeline, params, group)
    refuse_hsdp("sync_fsdp", pipeline, layout, group)
    compare_replicas(pipeline, params, group)
