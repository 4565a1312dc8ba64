"""`StepState`: the state of a gradient pipeline, which keeps no trace of gradients that no optimizer step uses.

A backward pass advances the state at once, because the next pass may add to its gradients. Those gradients are
*pending* until an optimizer steps on them, and the state before them is kept that long. If they are cleared
instead, their entries of the state are rolled back. Nothing is sent: all ranks see the same loop. A loop that writes
gradients after it has cleared some, as PCGrad does, may be using copies of them; from then on nothing is rolled back.

A step holds the old and the new residuals anyway, so keeping the old ones is free, except in a second pass and where
residuals are updated in place. There, a large model gives them up in passes that the previous step used. If such a pass
is discarded after all, its residuals are zeroed with a warning, and the old ones are kept from then on. A large model
that discards from its first step loses nothing, and is told once of the memory that this takes.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

from torch import Tensor
from torch.utils.hooks import RemovableHandle, unserializable_hook

from ptcollect.adapters.gradient_users import GradientUsers, select_held
from ptcollect.adapters.watch.gradient_check import ClearedGradients
from ptcollect.adapters.watch.optimizer_steps import StepListener, list_parameters, listen_to_zero_grad
from ptcollect.errors import warn_caller
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.checkpoint import quiet
from ptcollect.foundation.state.layout import State, merge_of, rename_leaves, restore_leaves
from ptcollect.foundation.torch_internals import graph_task
from ptcollect.interpreters.step.metrics import Meter
from ptcollect.stages.pipeline import Pipeline

SMALL_MODEL = 1 << 23
"""Elements up to which the earlier state is always kept; their residuals take as much as the buckets in flight."""


def is_large(params: Iterable[Tensor]) -> bool:
    """Return whether a `StepState` of `params` may give up the earlier state to save memory."""
    return sum(param.numel() for param in params) > SMALL_MODEL


class StepState(StepListener):
    """Holds the state of `pipeline` for an adapter, whose calls count in `meter`."""

    def __init__(self, pipeline: Pipeline, meter: Meter) -> None:
        self._is_active = pipeline.stateful
        if self._is_active:
            super().__init__()
            listen_to_zero_grad()
        self._pipeline, self._meter = pipeline, meter
        self.current: State = {}
        """The state after the last pass, whatever has become of its gradients."""
        self.expects_discards = False
        """Whether the earlier state is kept even where that takes memory."""
        self.users = GradientUsers()
        self._pending: Leaves = {}
        self._earlier: State = {}
        self._is_whole = True
        """Whether no step has used any gradient since `_earlier`, which is complete then."""
        self._is_lost = self._is_joining = self._is_large = False
        self._has_discarded = self._has_warned = False
        self._skipped = 0  # the meter's count at `_earlier`
        self._passes = self._usual_passes = 0
        self._checked_task = -1
        self._cleared = ClearedGradients()
        self._uses_copies = False
        self._hooks: dict[int, tuple[Tensor, RemovableHandle]] = {}

    def reset(self, state: State) -> None:
        """Continue from `state`, with no pending gradients."""
        self.current, self._pending, self._earlier = state, {}, {}
        self._cleared = ClearedGradients()

    def stop(self) -> None:
        if self._pipeline.stateful:
            super().stop()
        self.reset(self.read())
        self._is_active = False
        for _, hook in self._hooks.values():
            hook.remove()

    # Reading changes nothing, because some ranks may read and others not.

    def read(self) -> State:
        """Return the state without the gradients that have been discarded."""
        if not self._pending or graph_task() != -1:
            return self.current
        return self._roll_back(self.users.select_unused(self.users.find_cleared(self._pending)))

    def read_for_checkpoint(self) -> State:
        """Return the state without any pending gradients, since a checkpoint holds no gradients."""
        if self.users.have_stepped and not self._is_lost:
            return self._roll_back(self.users.select_unused(self._pending))
        return self.read()

    # Backward passes.

    @eager
    def check_gradients(self) -> None:
        """Roll back the pending gradients that have been cleared; call it before a pass adds to them."""
        if self._cleared.empty and graph_task() != -1 and self._cleared.were_restored():
            self._stop_rolling_back()
        if not self._pending or ((task := graph_task()) == self._checked_task != -1):
            return
        self._checked_task = task
        if cleared := self.users.find_cleared(self._pending):
            self._discard(self.users.select_unused(cleared))
            self.users.note_clearing(cleared)
            self._release(cleared)
            self._is_active = self.users.may_exist

    def begin_pass(self, *, is_in_place: bool = False, is_joining: bool = False) -> bool:
        """Prepare for a call on `current`, and return whether that state must not be overwritten.

        Args:
            is_in_place: whether the call would otherwise overwrite it.
            is_joining: whether other ranks may have run out of inputs, and take part without a loop.
        """
        if self._pending:
            self.check_gradients()
        if not self._is_active:
            return False
        self._passes += 1
        self._is_joining, keeps_current = is_joining, not (self._pending and self._is_whole)
        if not self._pending:
            self._earlier, self._is_whole, self._is_lost = self.current, True, False
            self._skipped = self._meter.skipped
        elif not self._is_whole:
            self._earlier = restore_leaves(self.current, self._earlier, self._pending)
        takes_memory = is_in_place or self._pending or self.users.may_be_unseen
        is_usual = self._passes <= self._usual_passes and not self.expects_discards
        if self._is_lost or (takes_memory and is_usual and self._is_large):
            self._earlier, self._is_lost = {"step": self._earlier["step"]}, True
        elif self._has_discarded and self._is_large and (is_in_place or self._pending):
            self._warn_of_memory()
        return keeps_current and not self._is_lost

    def _warn_of_memory(self) -> None:
        if not self._has_warned and self._pipeline.state_names:
            self._has_warned = True
            warn_caller(
                f"{self._pipeline!r}: gradients have been discarded, so a second copy of the state is kept until "
                "each optimizer step. The results are exact; to save that memory and the traffic, run the discarded "
                "backward passes under no_sync()",
                RuntimeWarning,
            )

    def end_pass(self, list_params: Callable[[], Leaves]) -> None:
        """Track the gradients of `list_params`, after they have been written and `current` has been set."""
        if not self._is_active:
            return
        params = list_params()
        if not self._hooks.keys() >= set(map(id, params.values())):
            self._watch_parameters(params.values())
        self._pending |= params
        self.users.note_pass(self._pending)
        if self._cleared.params:
            self._cleared.note_gradients()

    def _watch_parameters(self, params: Iterable[Tensor]) -> None:
        hook = unserializable_hook(partial(_report_gradient, weakref.ref(self)))  # type: ignore[no-untyped-call]
        for param in params:
            if param.requires_grad and id(param) not in self._hooks:
                self._hooks[id(param)] = param, param.register_hook(hook)  # type: ignore[no-untyped-call]
        self._is_large = is_large(param for param, _ in self._hooks.values())

    # Optimizer steps.

    def follows(self, optimizer: Any) -> bool:
        return True

    def before_step(self, optimizer: Any) -> None:
        self._check_mixing(optimizer)
        if held := select_held(optimizer, self._pending):
            cleared = [name for name in held if self._pending[name].grad is None]
            self._discard(cleared)
            if not self.has_closure:
                self._note_step(optimizer, held)
            elif cleared:  # the others stay pending, because the closure may clear them
                self._release(cleared)

    @property
    def watches_closures(self) -> bool:
        return self._is_active

    def after_closure(self, optimizer: Any) -> None:
        self._check_mixing(optimizer)

    def after_step(self, optimizer: Any) -> None:
        self._cleared.note_step(optimizer)
        if held := select_held(optimizer, self._pending):  # a closure has run backward
            self._note_step(optimizer, held)
        elif not self._is_active and not self._hooks.keys().isdisjoint(map(id, list_parameters(optimizer))):
            self._is_active = not self._uses_copies  # an optimizer has been built since the search
            self._note_step(optimizer, ())

    def after_zero_grad(self) -> None:
        if self._pending:
            self.check_gradients()  # now, so that the next forward pass has the memory

    def note_skipped_step(self, optimizer: Any) -> None:
        pass  # its gradients are discarded like any others

    def _note_step(self, optimizer: Any, names: Collection[str]) -> None:
        self.users.note_step(optimizer)
        self._release(names)

    def _release(self, names: Collection[str]) -> None:
        """Stop tracking the gradients `names`."""
        self._usual_passes, self._passes = self._passes or self._usual_passes, 0
        for name in names:
            del self._pending[name]
        self._earlier = rename_leaves(self._earlier, dict.fromkeys(names)) if self._pending else {}
        self._is_whole = False

    # Discarded gradients.

    def _discard(self, names: Collection[str]) -> None:
        if not names:
            return
        self.current = self._roll_back(names)
        if self._meter.skipped > self._skipped:  # routine under a GradScaler, and NaN enters no state
            return
        self._cleared.note_discard({name: self._pending[name] for name in names}, is_between_passes=graph_task() == -1)
        self.expects_discards = self._has_discarded = True
        if self._is_lost and self._pipeline.state_names:
            self._has_warned = True
            warn_caller(
                f"{self._pipeline!r}: gradients were discarded without an optimizer step, for the first time. To save "
                "memory, the state before them had not been kept, so their residuals restart from zero; it is kept "
                "from now on. A backward pass under no_sync() never enters the state",
                RuntimeWarning,
            )

    def _check_mixing(self, optimizer: Any) -> None:
        if self._cleared.params and self._cleared.were_mixed(optimizer):
            self._stop_rolling_back()

    def _stop_rolling_back(self) -> None:
        self.reset(self.current)
        self._is_active, self._uses_copies = False, True
        if self._pipeline.state_names:
            warn_caller(
                f"{self._pipeline!r}: the loop clears gradients and then writes others, which may be made of them, so "
                "from now on every synchronized backward pass stays in the state. Run those whose gradients are not "
                "used under no_sync()",
                RuntimeWarning,
            )

    def _roll_back(self, names: Collection[str]) -> State:
        """Return the current state with the entries that `names` had before their gradients."""
        state, keepers, has_skipped = self.current, self._pipeline.by_state_key, self._meter.skipped > self._skipped
        if not names or (self._is_lost and has_skipped):
            return state
        earlier = quiet(state, keepers) | self._earlier if self._is_lost else self._earlier
        if self._is_joining:  # what all ranks have in common must stay so
            own = {key: [entry for entry in state[key] if merge_of(keepers[key], entry) == "sum"] for key in keepers}
            earlier = {key: {entry: earlier.get(key, {}).get(entry) for entry in own[key]} for key in keepers}
        elif self._is_whole and len(names) == len(self._pending) and not has_skipped:
            return earlier
        return restore_leaves(state, earlier, names)


def _report_gradient(reference: weakref.ref[StepState], _: Tensor) -> None:
    if (state := reference()) is not None and (state._pending or state._cleared.empty):  # for each parameter and pass
        state.check_gradients()
