"""Which units the replicas average after a backward pass through a part of the model.

A pass is *partial* if it bypasses the root, as a chunked loss does for the head, or if only some units accumulate.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import ExitStack

import torch

from ptcollect.adapters.model.fsdp_modules import fsdp_modules
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.errors import warn_caller
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group
from ptcollect.foundation.torch_internals.fsdp import FSDPUnit, on_root_pass
from ptcollect.interpreters.runtime.control import find_flags


class PartialPasses:
    """The units of `layout` whose gradients have not been averaged, and where its root is in the step."""

    def __init__(self, layout: ModelLayout, undo: ExitStack) -> None:
        self._units = layout.units
        self.unaveraged: set[FSDPUnit] = set()
        self.has_reached_root = False
        self._awaits_root = False  # whether the root's last forward pass has had no backward pass
        self._postponed: set[FSDPUnit] = set()  # those that are left to that backward pass
        for module in () if layout.module is None else fsdp_modules(layout.module).values():
            undo.callback(on_root_pass(module, layout.module, "forward", self._note_forward))
            undo.callback(on_root_pass(module, layout.module, "backward", self._note_backward))

    def is_partial(self, reduced: Collection[FSDPUnit]) -> bool:
        """Return whether the running pass, in which FSDP has `reduced` these units, is partial."""
        bypasses_root = bool(reduced) and not self.has_reached_root
        return bypasses_root or any(unit.defers_all_reduce for unit in self._units.values())

    def select_due(self, reduced: Collection[FSDPUnit], params: Leaves, group: Group | None) -> Leaves:
        """Return those of `params` that any replica has to average now. All replicas must call this."""
        ready = {unit for unit in self.unaveraged if not unit.defers_all_reduce}
        self._postponed = ready.difference(reduced) if self._awaits_root else set()
        flags = {name: unit in ready and unit not in self._postponed for name, unit in self._units.items()}
        due = {self._units[name] for name in find_flags("sync_fsdp", flags, group)}
        self.unaveraged -= due
        others = {id(shard) for unit in self._units.values() if unit not in due for shard in unit.list_shards()}
        return {name: param for name, param in params.items() if id(param) not in others}

    def _note_forward(self) -> None:
        if not torch.is_grad_enabled():
            return
        if self._postponed & self.unaveraged:
            warn_caller(
                "sync_fsdp: gradients that were accumulated under set_requires_all_reduce(False) have not been "
                "averaged between the replicas, because the model's last forward pass had no backward pass; run that "
                "forward pass under torch.no_grad(), or accumulate under handle.no_sync()",
                RuntimeWarning,
            )
        self._awaits_root, self._postponed = True, set()

    def _note_backward(self) -> None:
        self.has_reached_root, self._awaits_root, self._postponed = True, False, set()
