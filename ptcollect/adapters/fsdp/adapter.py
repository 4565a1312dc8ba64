"""`attach` on FSDP2: the two forms of `sync_fsdp`, extended to the parameters that FSDP does not manage."""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack
from typing import Any

from ptcollect.adapters.attachment import Attachment
from ptcollect.adapters.fsdp.replicas import FSDPSync
from ptcollect.adapters.fsdp.shards import ShardSync
from ptcollect.adapters.fsdp.sync_fsdp import check_for_fsdp
from ptcollect.adapters.fsdp.unmanaged import Unmanaged
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.replicas import align_replicas
from ptcollect.leaves.buffers import select_replicated_buffers


class ShardAttachment(Attachment):
    """The adapter for a gradient pipeline as FSDP2's reduce-scatter."""

    _level = "shards"
    _handle: ShardSync

    def _install(self, layout: ModelLayout, undo: ExitStack) -> ShardSync:
        arguments = self._arguments
        check_for_fsdp(arguments.pipeline, arguments.model)
        unmanaged = Unmanaged(layout, self._claim, arguments.replicas)
        handle = ShardSync(arguments.pipeline, layout, arguments.weights, arguments.run_options, unmanaged)
        undo.callback(handle.remove)
        self._claim.ranks = frozenset(
            rank for unit in layout.units.values() for rank in unit.mesh.mesh.flatten().tolist()
        )
        return handle

    def no_sync(self) -> AbstractContextManager[Any]:
        return self._handle.no_sync()


class ReplicaAttachment(Attachment):
    """The adapter for a gradient pipeline between the replicas of a sharded model."""

    _handle: FSDPSync

    def _install(self, layout: ModelLayout, undo: ExitStack) -> FSDPSync:
        arguments = self._arguments
        check_for_fsdp(arguments.pipeline, arguments.model)
        unmanaged = Unmanaged(layout, self._claim, arguments.replicas)
        shared = {name: param for name, param in layout.plain_parameters.items() if name not in layout.ignored}
        tensors = shared | select_replicated_buffers(arguments.model)
        align_replicas(arguments.pipeline, tensors, arguments.group, arguments.replicas)
        unmanaged.average_over_shards(layout, undo)
        handle = FSDPSync(arguments.pipeline, layout, arguments.run_options, unmanaged.parameters)
        undo.callback(handle.remove)
        return handle

    def no_sync(self) -> AbstractContextManager[Any]:
        return self._handle.no_sync()
