"""Steps that the training loop skips because a gradient is not finite.

Under DDP all ranks skip such a step. With local steps only one does, and it would reach the next round late. Nothing
announces the skip, so it is inferred when non-finite gradients are cleared that no step has used. That is no skip:

* if the step has had fewer backward passes than usual: a micro-batch was dropped, or an attack has overflowed;
* if the ranks have communicated since the forward pass, as they do in each step: they may have agreed to skip together;
* if the optimizers take turns, as in a GAN: the gradients may be left over from another's pass;
* if the optimizer steps all the same, or the loop repeats the step without the collectives that it makes in each.

The last shows only later, so a skip stays tentative until the next gradient, unless a round is due. A skip that has
been counted and then proves wrong is made up for by not counting the next step.

Forward passes are seen only on DDP and FSDP2 modules; a hook on any other would keep it from being scripted. There, the
last ``zero_grad`` or step stands in for the forward pass, and a search for its graph tells whether one has run.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median_high
from threading import get_ident
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ptcollect.adapters.model.fsdp_modules import find_units
from ptcollect.adapters.watch.optimizer_steps import list_parameters
from ptcollect.adapters.watch.samples import choose_witnesses
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.gradients import are_finite, on_gradient
from ptcollect.foundation.torch_internals import (
    can_count_collectives,
    count_autograd_nodes,
    count_collectives,
    graph_task,
    when_backward_is_over,
)
from ptcollect.foundation.torch_internals.models import ddp_uses_python_reducer
from ptcollect.foundation.torch_internals.pending_graphs import has_pending_forward
from ptcollect.interpreters.runtime.control import find_flags
from ptcollect.interpreters.runtime.engine import count_calls

_WITNESSES = 2  # parameters whose gradients are watched
_HISTORY = 3  # steps that show what is usual


class _Habits:
    """What the loop has done in its last steps."""

    def __init__(self) -> None:
        self.passes: deque[int] = deque(maxlen=_HISTORY)
        self.has_collectives: deque[bool] = deque(maxlen=_HISTORY)
        self.may_vote = True
        """Whether the ranks communicate between the forward pass and the step."""

    @property
    def usual_passes(self) -> int:
        """The fewest backward passes that a recent step has had."""
        return min(self.passes, default=1)

    @property
    def knows_collectives(self) -> bool:
        """Whether `has_collectives` shows a habit; many loops log in their first step only."""
        return len(self.has_collectives) > 1


class SkippedSteps:
    """Watches the gradients of the optimizer whose steps are counted, the leader.

    Args:
        ranks: those that take local steps.
        list_optimizers: returns the optimizers in use.
        list_replica_groups: returns the groups over which this rank's replica is sharded.
    """

    def __init__(
        self,
        ranks: frozenset[int],
        list_optimizers: Callable[[], Sequence[Any]],
        list_replica_groups: Callable[[], Sequence[Any]],
    ) -> None:
        self._ranks, self._list_optimizers, self._list_replica_groups = ranks, list_optimizers, list_replica_groups
        self._params: list[Tensor] = []
        self._hooks: dict[int, Any] = {}
        self._habits = _Habits()
        self.is_suspended = False
        """Whether gradients are ignored."""
        self._is_enabled = True
        self._unused: dict[int, Tensor] = {}
        """The witnesses' gradients that no step has used, by the id of the parameter."""
        self._in_pass: set[int] = set()
        self._passes = self._total_passes = 0  # the former since the last step or skip
        self._stepped_after: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._collectives = self._collectives_at_step = 0  # the former at the last pass
        self._collectives_at_pause: int | None = None
        """Up to the first checkpoint or evaluation on all ranks since the last step."""
        self._traffic_before_pass: int | None = None
        self._traffic_before_next_pass: int | None = None
        """The collectives and calls up to the forward pass."""
        self._has_forward = self._had_forward = False  # since the last pass, and before it
        self._nodes_used, self._thread = count_autograd_nodes(), get_ident()
        """The autograd nodes of the loop's thread up to the last step or backward pass."""
        self._certain = self._tentative = 0  # the former is negative if too many have been counted
        self._taken_early = 0  # tentative skips that have been counted
        self._skips = 0  # since the last step
        self._early_silent = 0
        """Skips without a collective that were counted before the loop's habit was known."""
        self._passes_at_step = self._short = 0
        """The counted skips since the last step that had few passes, or before any step has shown what is usual."""
        self._is_short = False  # of the last skip
        self._previous_step = (0, 0)
        """Its short skips, and its backward passes including theirs."""

    def follow(self, leader: Any) -> None:
        """Watch the parameters of `leader`."""
        self.stop()
        self._params = list_parameters(leader)
        self._add_witnesses(self._params)

    def _add_witnesses(self, params: Sequence[Tensor]) -> None:
        for param in choose_witnesses(params, _WITNESSES):
            if id(param) not in self._hooks:
                self._hooks[id(param)] = on_gradient(param, partial(_report_gradient, weakref.ref(self)))

    def watch_forward(self, module: nn.Module) -> Callable[[], None]:
        """Note the forward passes of `module`, and return a function that stops that."""
        _watchers[module] = weakref.ref(self)
        return module.register_forward_hook(_report_forward).remove

    def stop(self) -> None:
        """Stop watching."""
        self._unused = {}
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def disable(self) -> None:
        """Infer no more skips, because the loop counts only its successful steps."""
        self._is_enabled = False
        self._drop_skips()

    def _drop_skips(self) -> None:
        self._certain = self._tentative = self._taken_early = 0
        self._early_silent, self._short, self._previous_step = 0, 0, (0, 0)

    def forget(self) -> None:
        """Drop what is known of the present step."""
        self._unused, self._passes = {}, 0
        self._drop_skips()
        self.is_suspended = False
        self._traffic_before_next_pass = None

    def may_have_graph(self, model: nn.Module) -> bool:
        """Whether ``zero_grad`` may come between forward and backward, where the weights must not change."""
        if self._had_forward:
            return self._has_forward
        params = [param for optimizer in self._list_optimizers() for param in list_parameters(optimizer)]
        ids = set(map(id, params))
        params += [param for unit in find_units(model).values() for param in unit.list_gathered(ids)]
        return has_pending_forward(params, since=self._nodes_used if get_ident() == self._thread else 0)

    def take_count(self, *, includes_tentative: bool = False) -> int:
        """Return how many skipped steps have been found since the last call."""
        if includes_tentative:
            self._certain += self._tentative
            self._taken_early += self._tentative
            self._tentative = 0
        count = max(self._certain, 0)
        self._certain -= count
        return count

    def note_step(self, optimizer: Any, *, is_leader: bool) -> bool:
        """Handle the end of a step, and return whether it has been counted as a skip already."""
        self._stepped_after[optimizer] = self._total_passes
        if not is_leader:
            return False
        self._certain -= self._taken_early  # the optimizer steps all the same
        self._review_last_skips()
        if self._passes:
            self._learn_habits()
        elif not self._habits.passes and graph_task() == -1:  # the loop does not use the witnesses
            self._add_witnesses([param for param in self._params if param.grad is not None])
        self._unused, self._passes, self._tentative = {}, 0, 0
        self._skips = self._taken_early = 0
        self._mark_nodes_used()
        is_counted = self._certain < 0
        self._certain += is_counted
        return is_counted

    def _review_last_skips(self) -> None:
        """Take back the previous step's skips if this step has as many passes without one: they were micro-batches."""
        skips, earlier_passes = self._previous_step
        passes, self._passes_at_step = self._total_passes - self._passes_at_step, self._total_passes
        if not self._skips and self._passes == earlier_passes:
            self._certain -= skips
            self._early_silent = max(self._early_silent - skips, 0)  # not twice
        self._previous_step, self._short = (self._short, passes), 0

    def _learn_habits(self) -> None:
        habits = self._habits
        # The collectives of the setup are no habit, nor are those that a step makes only from a checkpoint on.
        if habits.passes and self._collectives_at_pause != self._collectives_at_step:
            habits.has_collectives.append(self._collectives != self._collectives_at_step)
        if habits.knows_collectives:
            self._certain -= self._early_silent if all(habits.has_collectives) else 0
            self._early_silent = 0
        habits.passes.append(self._passes)
        habits.may_vote = self._has_communicated()
        self._collectives_at_step, self._collectives_at_pause = self._collectives, None

    def note_zero_grad(self, owner: Any) -> bool:
        """Handle the start of ``zero_grad`` of a module or an optimizer, and return whether it shows a skip."""
        earlier = self._tentative
        if self._unused:
            params = owner.parameters() if isinstance(owner, nn.Module) else list_parameters(owner)
            if any(id(param) in self._unused for param in params):
                if self._may_be_skipped() and self._has_nonfinite_gradient():
                    self._record_skip()
                self._unused = {}
        self.note_boundary()
        return self._tentative > earlier

    def note_boundary(self) -> None:
        """Handle a point between steps. Whatever the ranks have sent so far is no vote on the next pass."""
        if not (self._had_forward or self._has_forward):
            self._traffic_before_next_pass = self._count_traffic()

    def _note_forward(self) -> None:
        if torch.is_grad_enabled() and not self.is_suspended and graph_task() == -1:
            self._has_forward, self._traffic_before_next_pass = True, self._count_traffic()

    def note_pause(self, *, may_communicate: bool) -> None:
        """Handle a point between steps, such as a checkpoint, at which gradients may not have been cleared yet."""
        if may_communicate and self._collectives_at_pause is None:
            self._collectives_at_pause = count_collectives(self._ranks)
        can_tell = self._unused and (may_communicate or not self._list_replica_groups())
        if can_tell and self._may_be_skipped() and self._has_nonfinite_gradient():
            self._record_skip()

    def _note_gradient(self, param: Tensor) -> None:
        earlier, gradient = self._unused.get(id(param)), param.grad
        if gradient is None or self.is_suspended:
            return
        if earlier is not None and earlier is not gradient and not (gradient.requires_grad or gradient.is_sparse):
            if self._may_be_skipped() and not are_finite(self._unused.values()):  # .grad was set to None by hand
                self._record_skip()
            self._unused = {}
        if not self._unused or id(param) in self._in_pass:
            self._begin_pass()
        self._in_pass.add(id(param))
        self._unused[id(param)] = gradient

    def _begin_pass(self) -> None:
        collectives = count_collectives(self._ranks)
        self._settle_skips(is_silent=collectives == self._collectives)
        self._collectives, self._traffic_before_pass = collectives, self._traffic_before_next_pass
        if self._traffic_before_pass is None:
            self._traffic_before_pass = self._count_traffic()
        self._had_forward, self._has_forward = self._has_forward, False
        self._passes, self._total_passes = self._passes + 1, self._total_passes + 1
        self._in_pass.clear()
        if not self._had_forward:
            when_backward_is_over(self._mark_nodes_used)  # a retained graph would look pending

    def _mark_nodes_used(self) -> None:
        if get_ident() == self._thread:  # a device's thread counts its own nodes
            self._nodes_used = count_autograd_nodes()

    def _settle_skips(self, *, is_silent: bool) -> None:
        """Decide on the tentative skips, now that a new pass begins. `is_silent`: no collective has come between."""
        habits, count = self._habits, self._tentative + self._taken_early
        if is_silent and habits.knows_collectives and all(habits.has_collectives):  # the step is being repeated
            self._certain -= self._taken_early
        else:
            self._certain += self._tentative
            self._short += count if self._is_short else 0
            self._early_silent += count if is_silent and not habits.knows_collectives else 0
        self._tentative = self._taken_early = 0

    def _may_be_skipped(self) -> bool:
        if not self._is_enabled or self._passes < self._habits.usual_passes:
            return False
        if not can_count_collectives(self._ranks):  # the ranks may have voted unseen
            return False
        turns = {self._stepped_after.get(optimizer, id(optimizer)) for optimizer in self._list_optimizers()}
        return len(turns) == 1 and not (self._habits.may_vote and self._has_communicated())

    def _record_skip(self) -> None:
        self._is_short = not self._habits.passes or self._passes < median_high(self._habits.passes)
        self._passes %= self._habits.usual_passes
        self._unused, self._tentative = {}, self._tentative + 1
        self._skips += 1

    def _has_communicated(self) -> bool:
        return self._count_traffic() != self._traffic_before_pass

    def _count_traffic(self) -> int:
        return count_collectives(self._ranks) + count_calls(self._ranks)

    def _has_nonfinite_gradient(self) -> bool:
        is_found = not are_finite(param.grad for param in self._params)
        for group in self._list_replica_groups():
            is_found = bool(find_flags("zero_grad()", {"nonfinite": is_found}, group))
        return is_found


@eager
def _report_gradient(reference: weakref.ref[SkippedSteps], param: Tensor) -> None:
    if (steps := reference()) is not None:
        steps._note_gradient(param)


_watchers: weakref.WeakKeyDictionary[nn.Module, weakref.ref[SkippedSteps]] = weakref.WeakKeyDictionary()


def _report_forward(module: nn.Module, *_: object) -> None:
    breaks_graph = isinstance(module, DistributedDataParallel) and not ddp_uses_python_reducer(module)
    if breaks_graph or not torch.compiler.is_compiling():  # a new graph break would cost more than the hook is worth
        _report_eager_forward(module)


@eager
def _report_eager_forward(module: nn.Module) -> None:
    steps = _watchers[module]() if module in _watchers else None  # a copy has this hook too
    if steps is not None:
        steps._note_forward()
