"""Select the FSDP units that HSDP's replicas average after a backward pass through a part of the model.

A pass is *partial* if it bypasses the root, as a chunked loss does for the head, or if only some units accumulate.
Any pass may be the last of its step, so it leaves out only the units that accumulate or have no new gradients.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack

from ptcollect.adapters.model.fsdp_modules import fsdp_modules
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group
from ptcollect.foundation.torch_internals.fsdp import FSDPUnit, on_root_backward
from ptcollect.interpreters.runtime.engine import send_control
from ptcollect.interpreters.step.control import Control


class PartialPasses:
    """Tracks which units have unaveraged gradients, and whether the running backward pass has reached the root."""

    def __init__(self, layout: ModelLayout, undo: ExitStack) -> None:
        self._units = layout.units
        self.unaveraged: set[FSDPUnit] = set()
        self._is_in_root = self._has_seen_root = False
        for module in () if layout.module is None else fsdp_modules(layout.module).values():
            undo.callback(on_root_backward(module, layout.module, self._note_root))

    def is_partial(self, reduced: Collection[FSDPUnit]) -> bool:
        """Return whether the running pass, in which FSDP has `reduced` these units, is partial on this rank."""
        bypasses_root = bool(reduced) and not self._is_in_root
        return bypasses_root or any(unit.defers_all_reduce for unit in self._units.values())

    def select_due(self, params: Leaves, group: Group | None) -> Leaves:
        """Return the parameters of the units whose gradients any replica has to average now.

        Raises:
            OutOfTurnError: on all replicas, if the pass is not partial on some of them.
        """
        flags = {name: unit in self.unaveraged and not unit.defers_all_reduce for name, unit in self._units.items()}
        reply = send_control(Control("sync_fsdp", flags), {"group": group, "role": "early"})
        due = {self._units[name] for name in reply.flags}
        self.unaveraged -= due
        others = {id(shard) for unit in self._units.values() if unit not in due for shard in unit.list_shards()}
        return {name: param for name, param in params.items() if id(param) not in others}

    def end_pass(self, reduced: Collection[FSDPUnit]) -> None:
        """Prepare for the next pass, after one in which FSDP has `reduced` these units.

        FSDP never reports a root in whose output it finds no tensor. There, the pass that follows one through all
        units averages the whole model, which is valid for a partial pass too.
        """
        others = (unit for unit in self._units.values() if unit not in reduced)
        trained = (shard.requires_grad for unit in others for shard in unit.list_shards())
        self._is_in_root = not self._has_seen_root and not any(trained)

    def _note_root(self) -> None:
        self._is_in_root = self._has_seen_root = True
