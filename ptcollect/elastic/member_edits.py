"""`MemberEdits`: the edits of one member's parameters, until a committed round has given them the plain mean."""

from __future__ import annotations

import weakref
from contextlib import ExitStack
from functools import partial

from torch import nn

from ptcollect.adapters.checks.model_check import call_weakly
from ptcollect.adapters.checks.round_guard import enter_load
from ptcollect.adapters.parameters.loop_edits import LoopEdits
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.models import watch_state_dict


class MemberEdits(LoopEdits):
    """Finds the edits and the loads of `params`, which belong to `module`."""

    def __init__(self, module: nn.Module, params: Leaves) -> None:
        super().__init__(module, params)
        self._sent: set[str] = set()
        """The edited parameters of the round in flight, and of those that have failed."""
        self._hooks = ExitStack()
        note_access = partial(call_weakly, weakref.WeakMethod(self.edits.note_access))
        for part in module.modules():
            if own := [param for param in part.parameters(recurse=False) if id(param) in self._ids]:
                follow = partial(enter_load, weakref.WeakMethod(self.edits.follow_load), own)
                self._hooks.push(watch_state_dict(part, note_access, follow))

    def stop(self) -> None:
        super().stop()
        self._hooks.close()

    def list_edited(self) -> list[str]:
        """Return the parameters that have been edited since the last `begin_round`."""
        self.judge_writes()
        ids = set(map(id, self.edits.list_edited(self.step)))
        return [name for name, param in self.edits.params.items() if id(param) in ids]

    def begin_round(self) -> frozenset[str]:
        """Return the edited parameters, for a round that sends their present values."""
        self._sent.update(self.list_edited())
        self.edits.forget(self.edits.list_edited(self.step))
        return frozenset(self._sent)

    def end_round(self) -> None:
        """Record that the round has been committed."""
        self._sent = set()

    def describe(self) -> State:
        """Return the samples and the edits for a checkpoint."""
        # Without an optimizer, the samples would show the updates as edits.
        record = self.edits.describe() if self._held_ids else {"names": [], "groups": [], "rows": {}}
        return record | {"sent": sorted(self._sent)}

    def restart(self, saved: State | None = None) -> None:
        """Start from the present values of the parameters, or continue from what `describe` has returned."""
        self.edits.restart(self.edits.params, saved)
        self._sent = set(saved["sent"]) if saved else set()
        if saved:
            self._held_ids.update(id(param) for name, param in self._params.items() if name in saved["names"])
