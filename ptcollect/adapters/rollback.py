"""`StepState`: holds a gradient pipeline's state, and rolls it back when gradients are discarded without a step.

A backward pass advances the state at once, because the next pass may add to its gradients. The gradients are *pending*
until an optimizer steps on them, and the previous state is kept until then. If the next pass finds a pending gradient
cleared and its parameter unchanged, that parameter's state is rolled back. This needs no communication, because all
ranks run the same loop. It applies only to the parameters of optimizers that were passed to `attach` or have stepped.

The loop may be using copies of the gradients if the weights change outside a step on the pending gradients, or if a
step uses other gradients than those of the last pass. Rollback is then disabled permanently.

A step holds the old and the new residuals anyway, so keeping the old ones takes extra memory only in a second backward
pass, or if residuals are updated in place. In those cases, a large model stops keeping them after its first step, and
starts again once a pass has been discarded.

The watcher has three modes, and never returns to an earlier one:

    rolling back  The first mode of a stateful pipeline: `_is_active` and `_rolls_back`.
    watching      Only `_is_active`. Every pass updates the state, and a discarded one warns. It follows a marked
                  checkpoint, or a change of the weights without a step, if nothing has been discarded yet.
    off           Not `_is_active`. It follows that warning, any other sign of copied gradients, a captured optimizer
                  step, or `stop`. A stateless pipeline starts here. An edit of a DTensor gradient in place only warns,
                  and changes no mode.

In the first mode, once its optimizer is known, a gradient is either settled or pending (in `_pending`):

    settled, pending  a pass writes it                    end_pass            pending
    pending           its optimizer steps on it           _release            settled
    pending           the next pass finds it cleared      _discard, _release  settled, with its state rolled back

A parameter that was rolled back stays in `_rolled_back` until its next step, which checks for copies of its gradient.

The copy for a rollback, `_earlier`, becomes empty whenever no gradient is pending, and its flags then mean nothing:

    empty             a pass begins                       begin_pass          whole (`_is_whole`)
    whole             only some pending gradients settle  _release            partial, without their entries
    partial           a pass begins                       begin_pass          partial, refilled from `current`
    any               a large model needs the memory      begin_pass          lost (`_is_lost`, which takes precedence)

A rollback from a lost copy zeros the residuals, warns, and sets `expects_discards`, so that no copy is lost again.
A pass with NaN has changed no residual, so discarding it does none of that, and adds nothing to `_rolled_back`.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle, unserializable_hook

from ptcollect.adapters.checks.samples import Sample, WeightMarks, choose_witnesses
from ptcollect.adapters.optimizer_steps import StepListener, list_parameters, select_held
from ptcollect.engine.call.metrics import Meter, can_watch_loop
from ptcollect.errors import warn_caller
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.gradients import are_zero
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.checkpoint import zero_additive_entries
from ptcollect.foundation.state.formats import extend_header, find_in_header
from ptcollect.foundation.state.layout import State, merge_of, rename_leaves, restore_leaves
from ptcollect.foundation.torch_internals import graph_task, tensor_version
from ptcollect.stages.pipeline import Pipeline

SMALL_MODEL = 1 << 23
"""Elements up to which the earlier state is always kept; their residuals take as much as the buckets in flight."""

_ROLLS_BACK = "rolls_back"  # format 5
_OTHER_UPDATE = "the weights change without an optimizer step on the gradients in .grad"
_OTHER_VALUES = "the loop clears gradients and then writes others, which may be computed from the cleared ones"


def is_large(params: Iterable[Tensor]) -> bool:
    """Return whether `params` are so large that `StepState` may drop its rollback copy of the state to save memory."""
    return sum(param.numel() for param in params) > SMALL_MODEL


class StepState(StepListener):
    """Holds the state of `pipeline` for an adapter, and rolls back the backward passes that no optimizer step uses.

    `meter` is the counter of that adapter's pipeline calls.
    """

    def __init__(self, pipeline: Pipeline, meter: Meter) -> None:
        self._is_active = pipeline.stateful
        if self._is_active:
            super().__init__(sees_compiled_steps=True)
        self._pipeline, self._meter = pipeline, meter
        self.expects_discards = False
        """Whether the earlier state is kept even where that takes memory."""
        self._optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
        self._stepped: weakref.WeakSet[Any] = weakref.WeakSet()  # also those of other models
        self._rolls_back = True
        self._bypassed: set[int] = set()
        """The parameters that have changed after their gradients were cleared, until the user is told."""
        self._is_whole = True
        """Whether no step has used any gradient since `_earlier`, which is complete then."""
        self._is_lost = self._is_joining = self._is_large = False
        self._has_seen_step = self._has_judged_pass = self._has_discarded = False
        self._warned: set[str] = set()
        self._skipped = 0  # the meter's count at `_earlier`
        self._checked_task = -1
        self._hooks: dict[int, tuple[Tensor, RemovableHandle]] = {}
        self.reset({})

    def reset(self, state: State) -> None:
        """Continue from `state`, with no pending gradients."""
        self.current = state
        """The state after the last pass, whatever has become of its gradients."""
        self._earlier: State = {}
        self._pending: Leaves = {}
        self._rolled_back: Leaves = {}
        """The parameters whose gradients have been discarded since their last step."""
        self._weights, self._clearing, self._mixing = WeightMarks({}), ClearingCheck({}), MixingCheck({})

    def add_optimizers(self, optimizers: Iterable[Any]) -> None:
        """Record `optimizers` before their first step."""
        self._optimizers.update(optimizers)

    def stop(self) -> None:
        if self._pipeline.stateful:
            super().stop()
        self.reset(self.read())
        self._is_active = False
        for _, hook in self._hooks.values():
            hook.remove()

    def mark_checkpoint(self, checkpoint: State) -> State:
        """Return `checkpoint`, marked if rollback has been disabled, so that a resumed run keeps it disabled."""
        return checkpoint if self._rolls_back else extend_header(checkpoint, {_ROLLS_BACK: False})

    def read_mark(self, checkpoint: State | None) -> None:
        """Disable the rollback of discarded gradients if it was disabled in the run that saved `checkpoint`.

        `mark_checkpoint` records that. The warning about it is repeated when gradients are next discarded.
        """
        if checkpoint and find_in_header(checkpoint, _ROLLS_BACK) is False:
            self._stop_rolling_back(_OTHER_UPDATE, warns=False)

    # Reading changes nothing, because some ranks may read and others not.

    def read(self) -> State:
        """Return the pipeline state with the effects of discarded gradients rolled back."""
        if not self._pending or graph_task() != -1:
            return self.current
        return self._roll_back(self._select_unused(self._find_cleared()))

    def read_for_checkpoint(self) -> State:
        """Return the pipeline state from before any pending gradients, since a checkpoint holds no gradients."""
        if self._has_seen_step and not self._is_lost:
            return self._roll_back(self._select_unused(self._pending))
        # A job that ends with this save has no next pass, which would warn.
        may_need_copy = self._is_lost and self._pending and not self._has_skipped
        if may_need_copy and self._select_unused(self._find_cleared()):
            self._warn_of_lost_copy()
        return self.read()

    def _list_held(self) -> list[list[str]]:
        """Return, for each known optimizer, the names of its parameters that have pending gradients.

        Other parameters are left out, because it is unknown how their gradients are used.
        """
        return [select_held(optimizer, self._pending) for optimizer in self._optimizers]

    def _find_cleared(self) -> set[str]:
        return self._clearing.find_cleared(self._pending, self._list_held())

    def _select_unused(self, names: Iterable[str]) -> set[str]:
        held = set[str]().union(*self._list_held())
        if not self._rolls_back or self._may_be_used(held):
            return set()
        return held.intersection(names)

    def _may_be_used(self, names: Collection[str]) -> bool:
        return not self._has_skipped and self._weights.have_changed(names)

    @property
    def _has_skipped(self) -> bool:
        """Whether the pending gradients hold NaN, so that nothing can use them. That is routine under a GradScaler."""
        return self._meter.skipped > self._skipped

    # Backward passes.

    @eager
    def check_gradients(self) -> None:
        """Roll back the pipeline state for gradients that were cleared without an optimizer step.

        Call this before a backward pass accumulates new gradients.
        """
        if not self._pending:
            return
        task = graph_task()  # -1 outside backward
        if task != -1 and task == self._checked_task:  # one check is enough for a pass
            return
        self._checked_task = task
        if not can_watch_loop():
            return
        self._check_mixing(self._rolled_back.values())
        self._mixing = MixingCheck({})  # this pass adds to the gradients
        held = set[str]().union(*self._list_held())
        cleared = self._find_cleared()
        if self._may_be_used(held):
            self._bypassed.update(id(self._pending[name]) for name in cleared & held)
            self._stop_rolling_back(_OTHER_UPDATE, warns=self._has_discarded)
        elif cleared & held and not (self._rolls_back or self._has_skipped):
            self._stop_rolling_back(_OTHER_UPDATE)
        elif cleared:
            self._discard(cleared & held if self._rolls_back else ())
            self._release(cleared)

    def begin_pass(self, *, is_in_place: bool = False, is_joining: bool = False) -> bool:
        """Prepare for a backward pass, and return whether the `current` state must be preserved for a rollback.

        Args:
            is_in_place: whether the pipeline call would otherwise overwrite that state.
            is_joining: whether other ranks may have run out of inputs, and take part without a loop.
        """
        if self._pending:
            self.check_gradients()
        if not self._pending:
            self._skipped = self._meter.skipped
        if not (self._is_active and self._rolls_back and self._optimizers):
            return False
        self._is_joining = is_joining
        keeps_current = not (self._pending and self._is_whole)
        if not self._pending:
            self._earlier, self._is_whole, self._is_lost = self.current, True, False
        elif not self._is_whole:
            self._earlier = restore_leaves(self.current, self._earlier, self._pending)
        takes_memory = self._is_large and (is_in_place or bool(self._pending))
        drops_copy = takes_memory and self._has_seen_step and not self.expects_discards
        if self._is_lost or drops_copy:
            self._earlier, self._is_lost = {"step": self._earlier["step"]}, True
        elif takes_memory and self._has_discarded:
            self._warn(
                "memory",
                "gradients have been discarded, so a second copy of the state is kept until each optimizer step. "
                "The results are exact; to save that memory and the traffic, run the discarded backward passes "
                "under no_sync(). This is harmless if the copy fits in memory",
            )
        return keeps_current and not self._is_lost

    def end_pass(self, list_params: Callable[[], Leaves]) -> None:
        """Start watching whether the gradients of a finished backward pass are used or discarded.

        `list_params` returns their parameters. Call this after writing the gradients and storing the new pipeline state
        in `current`.
        """
        if not self._is_active:
            return
        params = list_params()
        self._has_judged_pass = False
        if not self._hooks.keys() >= set(map(id, params.values())):
            self._watch_parameters(params.values())
        if self._earlier or (self._optimizers and not self._rolls_back):
            self._pending |= params
            self._weights = WeightMarks(self._pending)
            self._clearing = ClearingCheck(self._pending, self._list_held())
            if self._rolled_back:
                self._mixing = MixingCheck(self._rolled_back)

    def _watch_parameters(self, params: Iterable[Tensor]) -> None:
        hook = unserializable_hook(partial(_report_gradient, weakref.ref(self)))  # type: ignore[no-untyped-call]
        for param in params:
            if param.requires_grad and id(param) not in self._hooks:
                self._hooks[id(param)] = param, param.register_hook(hook)  # type: ignore[no-untyped-call]
        self._is_large = is_large(param for param, _ in self._hooks.values())

    # Optimizer steps.

    def follows(self, optimizer: Any) -> bool:
        # The first pass that shows an optimizer's parameters may run inside its first step.
        return self._is_active and (optimizer not in self._stepped or self._is_trained_by(optimizer))

    def _is_trained_by(self, optimizer: Any) -> bool:
        return optimizer in self._optimizers or not self._hooks.keys().isdisjoint(map(id, list_parameters(optimizer)))

    def before_step(self, optimizer: Any) -> None:
        self._has_judged_pass = False
        if not self._is_trained_by(optimizer):
            return
        self._optimizers.add(optimizer)
        if self._bypassed and not self._bypassed.isdisjoint(map(id, list_parameters(optimizer))):
            self._stop_rolling_back(_OTHER_UPDATE)
        if not self.has_closure:  # a closure may still clear the gradients
            self.after_closure(optimizer)

    def note_captured_step(self, optimizer: Any) -> None:
        if self._is_trained_by(optimizer):  # replays will use gradients without a sign
            self._is_active, self._pending, self._earlier = False, {}, {}

    def watches_closure(self, optimizer: Any) -> bool:
        return self._is_active and optimizer in self._optimizers

    def after_closure(self, optimizer: Any) -> None:
        if not self._is_active:
            return
        self._has_seen_step = self._has_judged_pass = True
        names = select_held(optimizer, self._rolled_back)
        self._check_mixing([self._rolled_back.pop(name) for name in names])
        # Cleared gradients stay pending: the next pass sees whether the step has changed their weights all the same.
        # Looking for zeros can stall a device, and matters only after a rollback.
        cleared = self._find_cleared() if names else ()
        held = select_held(optimizer, self._pending)
        self._release([name for name in held if self._pending[name].grad is not None and name not in cleared])

    def after_step(self, optimizer: Any) -> None:
        self._stepped.add(optimizer)
        if not self._has_judged_pass and self._is_trained_by(optimizer):  # no closure has reported the last pass
            self._optimizers.add(optimizer)
            self._has_seen_step = True
            self._release(select_held(optimizer, self._pending))

    def _release(self, names: Collection[str]) -> None:
        """Stop tracking the gradients `names`."""
        if not names:
            return
        for name in names:
            del self._pending[name]
        self._earlier = rename_leaves(self._earlier, dict.fromkeys(names)) if self._pending else {}
        self._is_whole = False

    # Discarded gradients.

    def _discard(self, names: Collection[str]) -> None:
        if not names:
            return
        self.current = self._roll_back(names)
        if self._has_skipped:  # NaN enters no state
            return
        self._rolled_back |= {name: self._pending[name] for name in names}
        self.expects_discards = self._has_discarded = True
        if self._is_lost:
            self._warn_of_lost_copy()

    def _warn_of_lost_copy(self) -> None:
        self._warn(
            "memory",
            "gradients were discarded without an optimizer step, for the first time. The pipeline state could not be "
            "rolled back, because no copy was kept (to save memory), so their residuals restart from zero. A copy is "
            "kept from now on. To leave the state unchanged, run backward passes that you discard under no_sync()",
        )

    def _check_mixing(self, params: Iterable[Tensor]) -> None:
        if (param := self._mixing.find_mixed(params)) is None:
            return
        if is_dtensor(param) and not self._mixing.was_replaced(param):  # other shards may show nothing
            self._warn(
                "stop",
                f"{_OTHER_VALUES}. Clearing .grad before optimizer.step() undoes that backward pass's update of the "
                "pipeline state, so its error-feedback residual is lost. If the loop uses those gradients, set the "
                "new ones with param.grad = value instead of in place",
            )
        else:
            self._stop_rolling_back(_OTHER_VALUES)

    def _stop_rolling_back(self, reason: str, *, warns: bool = True) -> None:
        """Disable rollback, so that every backward pass updates the pipeline state even if its gradients are unused.

        If `warns` is False, the training loop is still watched, and the warning is issued when it discards gradients.
        """
        self.reset(self.current)
        self._rolls_back = False
        if warns:
            self._is_active = False
            self._warn(
                "stop",
                f"{reason}, so from now on every synchronized backward pass updates the pipeline state (such as "
                "residuals), even if its gradients are discarded. Run backward passes whose gradients are not used "
                "under no_sync(). This is harmless if the loop applies the gradients of every pass, as PCGrad does",
            )

    def _warn(self, kind: str, message: str) -> None:
        if kind not in self._warned and self._pipeline.state_names:
            self._warned.add(kind)
            warn_caller(f"{self._pipeline.as_typed}: {message}", RuntimeWarning)

    def _roll_back(self, names: Collection[str]) -> State:
        """Return the pipeline state with the entries of the parameters `names` rolled back.

        They get the values that they had before the backward passes whose gradients no optimizer step has used.
        """
        state, keepers, has_skipped = self.current, self._pipeline.by_state_key, self._has_skipped
        if not names or (self._is_lost and has_skipped):
            return state
        earlier = self._earlier
        if self._is_lost:
            earlier = zero_additive_entries(state, keepers) | earlier
        if self._is_joining:  # state that is equal on all ranks must stay equal
            per_rank: State = {}
            for key, keeper in keepers.items():
                entries = [entry for entry in state[key] if merge_of(keeper, entry) == "sum"]
                per_rank[key] = {entry: earlier.get(key, {}).get(entry) for entry in entries}
            earlier = per_rank
        elif self._is_whole and len(names) == len(self._pending) and not has_skipped:
            return earlier
        return restore_leaves(state, earlier, names)


def _report_gradient(reference: weakref.ref[StepState], _: Tensor) -> None:
    if (state := reference()) is not None and state._pending:  # for each parameter and pass
        state.check_gradients()


# Checks that detect whether the gradients of a backward pass were later cleared, or mixed with other values.
#
# `samples.py` defines *witness*.


_WITNESSES = 8


class ClearingCheck:
    """Detects which gradients of `params` have been cleared since this object was created."""

    def __init__(self, params: Leaves, groups: Iterable[Collection[str]] = ()) -> None:
        # A gradient of zeros normally shows that it was cleared. In two cases it must also have been written since now,
        # so its version is recorded. On a device, that avoids reading the values, which would make the host wait.
        names = {name for name, param in params.items() if not param.is_cpu}
        # And gradients can be zero already, for example if a sparse codec has sent none of their elements.
        for group in groups:
            if names.isdisjoint(group) and are_zero(params[name].grad for name in group):
                names.update(group)
        grads = {name: params[name].grad for name in names}
        self._versions = {name: tensor_version(grad) for name, grad in grads.items() if grad is not None}

    def find_cleared(self, params: Leaves, groups: Iterable[Collection[str]]) -> set[str]:
        """Return the names of the `params` whose gradients have been set to None or zeroed.

        `groups` holds sets of parameter names. A zero gradient counts only if all gradients of its set were zeroed.
        """
        names = {name for name, param in params.items() if param.grad is None}
        for group in groups:
            is_untouched = any(self._is_untouched(name, params[name].grad) for name in group)
            if not is_untouched and are_zero(params[name].grad for name in group):
                names.update(group)
        return names

    def _is_untouched(self, name: str, grad: Tensor | None) -> bool:
        return grad is not None and self._versions.get(name) == tensor_version(grad)


class MixingCheck:
    """Detects whether the gradients of `params` are later mixed with other values, as by PCGrad, GEM and PGD.

    Clipping and unscaling keep the sign of every element, and mixing in another gradient does not.
    """

    def __init__(self, params: Leaves) -> None:
        self._witnesses = choose_witnesses(params.values(), _WITNESSES)
        self._samples = list(map(_sample_gradient, self._witnesses))
        self._grads = [None if param.grad is None else weakref.ref(param.grad) for param in self._witnesses]

    def find_mixed(self, params: Iterable[Tensor]) -> Tensor | None:
        """Return one of `params` whose gradient was mixed with other values, or None. Clearing does not count."""
        ids = set(map(id, params)) if self._witnesses else ()
        for param, before in zip(self._witnesses, self._samples, strict=True):
            if id(param) in ids and (self.was_replaced(param) or _has_new_signs(before, _sample_gradient(param))):
                return param
        return None

    def was_replaced(self, param: Tensor) -> bool:
        """Return whether the ``.grad`` of the sharded `param` is now another tensor; all ranks get the same answer."""
        grad = next(each for witness, each in zip(self._witnesses, self._grads, strict=True) if witness is param)
        return is_dtensor(param.grad) and (grad is None or grad() is not param.grad)


def _sample_gradient(param: Tensor) -> Sample | None:
    grad = param.grad
    return None if grad is None or grad.is_sparse else Sample([grad])


def _has_new_signs(before: Sample | None, now: Sample | None) -> bool:
    if now is None:
        return False
    signs = now.read().sign()
    earlier_signs = 0 if before is None else before.read().sign()
    is_new = (signs != 0) & (signs != earlier_signs)
    return bool(is_new.any())


# Detects DDP inputs that require a gradient, a sign that the parameters' gradients will be discarded.
#
# Examples are an adversarial attack and the generator step of a GAN.


_states: weakref.WeakKeyDictionary[nn.Module, weakref.ref[StepState]] = weakref.WeakKeyDictionary()


def watch_inputs(module: nn.Module, state: StepState) -> Callable[[], None]:
    """Register a forward pre-hook that detects inputs of `module` that require grad; return an undo function.

    Such an input tells `state` to expect backward passes whose parameter gradients are discarded.
    """
    _states[module] = weakref.ref(state)
    return module.register_forward_pre_hook(_inspect_inputs, with_kwargs=True).remove


@eager
def _inspect_inputs(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    state = _states[module]() if module in _states else None  # a copy has this hook too
    if state is not None and torch.is_grad_enabled():
        state.expects_discards |= any(isinstance(x, Tensor) and x.requires_grad for x in (*args, *kwargs.values()))
