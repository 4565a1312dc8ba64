"""Parameters outside of all FSDP2 modules, such as a plain head. Stock FSDP2 lets their copies drift apart."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from ptcollect.adapters.fsdp.steps import Step, StepWatcher
from ptcollect.adapters.model.layout import Claim, ModelLayout
from ptcollect.adapters.model.ranks import ranks_of
from ptcollect.adapters.model.replicas import align_replicas
from ptcollect.adapters.plain.sync_grads import reduce_gradients
from ptcollect.foundation.leaves.modules import drop_frozen
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.fsdp import FSDPUnit
from ptcollect.reducers.average import average
from ptcollect.stages.chain import chain
from ptcollect.transforms.bucketize import DEVICE_CAP, bucketize

DENSE = chain(bucketize(device_cap=DEVICE_CAP), average())


def find_widest_unit(layout: ModelLayout) -> FSDPUnit:
    """Return the FSDP unit with the largest mesh; parameters outside FSDP are averaged over its process groups."""
    return max(layout.units.values(), key=lambda unit: int(unit.mesh.size()))


class Unmanaged:
    """The parameters of an FSDP2 model that neither FSDP nor DDP manages, and the groups to average them over."""

    def __init__(self, layout: ModelLayout, claim: Claim, replicas: str) -> None:
        self.parameters: Leaves = layout.unmanaged
        self.groups: list[Any] = find_widest_unit(layout).list_groups()
        self._claim = claim
        for group in self.groups if drop_frozen(self.parameters) else ():
            align_replicas(DENSE, drop_frozen(self.parameters), group, replicas)

    def select(self) -> Leaves:
        """Return the trainable parameters outside FSDP, except those that another attached pipeline averages."""
        params, ranks = drop_frozen(self.parameters), ranks_of(self.groups[0])
        others = [each for each in ModelLayout(params).claims if each is not self._claim and each.level != "weights"]
        covered = {id(param) for each in others if ranks <= each.ranks for param in each.parameters.values()}
        return {name: param for name, param in params.items() if id(param) not in covered}

    def average_over_shards(self, layout: ModelLayout, undo: ExitStack) -> None:
        """Install hooks that average the unmanaged parameters' gradients uncompressed, as FSDP does for its own."""

        def average(_: Step) -> None:
            for group in self.groups if (params := self.select()) else ():
                reduce_gradients(DENSE, params, {}, {"group": group, "donate": True})

        if self.parameters and any(group.size() > 1 for group in self.groups):
            watcher = StepWatcher(layout, undo, Step, average)
            watcher.watch_reductions()
            watcher.watch_gradients(self.parameters.values())
