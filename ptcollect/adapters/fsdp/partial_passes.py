"""Choosing which FSDP units to average between HSDP replicas when backward covers only part of the model.

A backward pass is *partial* if it bypasses the root module, as when a chunked loss calls the output layer directly, or
if only some units accumulate gradients. An optimizer step may follow any pass, so all units are averaged except those
that are accumulating or have no new gradients.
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
from ptcollect.interpreters.step.caller import Caller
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
        """Return whether this rank's backward pass has bypassed the root module, or some unit defers its all-reduce.

        `reduced` holds the FSDP units whose gradients have been reduced in this pass.
        """
        bypasses_root = bool(reduced) and not self._is_in_root
        return bypasses_root or any(unit.defers_all_reduce for unit in self._units.values())

    def select_due(self, params: Leaves, group: Group | None) -> Leaves:
        """Return the parameters to average after a backward pass through only part of the model.

        An FSDP unit is included if, on any replica, it has unaveraged gradients and is not accumulating.

        Raises:
            OutOfTurnError: on all replicas, if the pass is not partial on some of them.
        """
        flags = {name: unit in self.unaveraged and not unit.defers_all_reduce for name, unit in self._units.items()}
        reply = send_control(Control("sync_fsdp", flags), {"group": group}, Caller(role="early"))
        due = {self._units[name] for name in reply.flags}
        self.unaveraged -= due
        others = {id(shard) for unit in self._units.values() if unit not in due for shard in unit.list_shards()}
        return {name: param for name, param in params.items() if id(param) not in others}

    def end_pass(self, reduced: Collection[FSDPUnit]) -> None:
        """Reset the tracking for the next backward pass. `reduced` holds the units that FSDP reduced in this one.

        FSDP never signals that backward has reached the root module if it finds no tensor in the root's output. For
        such a model, if this pass covered all units, the next is assumed to do so too. It then averages the whole
        model, which is correct even if the assumption is wrong.
        """
        others = (unit for unit in self._units.values() if unit not in reduced)
        trained = (shard.requires_grad for unit in others for shard in unit.list_shards())
        self._is_in_root = not self._has_seen_root and not any(trained)

    def _note_root(self) -> None:
        self._is_in_root = self._has_seen_root = True
