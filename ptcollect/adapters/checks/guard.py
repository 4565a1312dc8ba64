"""`Guard`: warns when the weights of an attached model keep changing without being synchronized.

The guard observes both the steps of all optimizers and the gradients of a few parameters. An adapter relies on at most
one of these signals, so if a library bypasses the adapter's hooks, the guard still sees the other. While the adapter's
step count advances, the guard only compares two integers. It never communicates.
"""

from __future__ import annotations

import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import Any

from torch import Tensor, nn

from ptcollect.adapters.checks.manual_all_reduce import ManualAllReduceCheck
from ptcollect.adapters.checks.model_check import call_weakly
from ptcollect.adapters.checks.samples import Course, Sample, choose_witnesses
from ptcollect.adapters.model.layout import Claim, ModelLayout
from ptcollect.adapters.optimizer_steps import StepListener, list_parameters, select_held
from ptcollect.engine.call.metrics import Meter, can_watch_loop
from ptcollect.errors import warn_caller
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.gradients import on_gradient, with_gradients
from ptcollect.foundation.leaves.modules import find_rescaled, parameters_of
from ptcollect.foundation.torch_internals import in_compiled_autograd
from ptcollect.foundation.torch_internals.models import is_replicate_ddp

_WITNESSES = 4  # parameters whose gradients are watched
_QUIET_SIGNALS = 2  # signals that are ignored before the weights are sampled
_CHANGES = 4  # unsynchronized weight changes before a warning
_SURVEY_EVERY = 64  # optimizer steps, after the powers of two up to it


class Guard(StepListener):
    """Watches the training loop for parameters that are updated without being synchronized.

    It warns once for each kind of problem, and never raises.

    Args:
        claim: what the attachment synchronizes.
        model: the attached module.
        count_steps: returns a value that changes whenever the adapter has handled a step.
        advice: the fix that the warning suggests if `count_steps` stops changing.
        meter: the counters of the adapter's calls, if a CUDA graph can capture those.
    """

    on_first_step: Callable[[], None] | None = None
    """Called once, at the first gradient or optimizer step outside a CUDA graph capture and compiled autograd."""

    def __init__(
        self, claim: Claim, model: nn.Module, count_steps: Callable[[], Hashable], advice: str, meter: Meter | None
    ) -> None:
        super().__init__()
        self._claim, self._model, self._count_steps, self._advice = claim, model, count_steps, advice
        self._meter = meter
        self._count = self._sampled_count = count_steps()
        self._signals: dict[int, int] = {}
        self._courses: defaultdict[int, Course] = defaultdict(Course)
        self._optimizer_steps: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._reported: set[str] = set()
        self._hooks: list[Any] = []
        self._all_reduces = ManualAllReduceCheck(claim)
        layout = ModelLayout(parameters_of(model), model)
        self._may_ignore = bool(layout.units) or any(map(is_replicate_ddp, layout.ddps))
        """Whether the model has a wrapper that does not record which parameters it ignores."""
        self.choose_witnesses()

    def choose_witnesses(self) -> None:
        """Watch the gradients of a few of the parameters that are trained now."""
        self._remove_hooks()
        rescaled = find_rescaled(self._model)
        params = [param for param in self._claim.parameters.values() if id(param) not in rescaled]
        hook = partial(call_weakly, weakref.WeakMethod(self.note_gradient))
        self._hooks = [on_gradient(p, hook) for p in choose_witnesses(params, _WITNESSES)]

    def stop(self) -> None:
        super().stop()
        self._remove_hooks()

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def warn(self, kind: str, message: str) -> None:
        """Issue `message`, unless a problem of this `kind` has been reported."""
        if kind not in self._reported:
            self._reported.add(kind)
            warn_caller(f"{self._claim.owner}: {message}", RuntimeWarning)

    def follows(self, optimizer: Any) -> bool:
        return self._claim.level != "weights"  # that adapter follows optimizers itself

    def before_step(self, optimizer: Any) -> None:
        if self._all_reduces.step_time is None:
            self._all_reduces.step_time = time.time_ns()

    def after_step(self, optimizer: Any) -> None:
        self.survey(optimizer)
        self._observe(id(optimizer), lambda: self._select_claimed(optimizer))

    def note_gradient(self, param: Tensor) -> None:
        """Record that a watched parameter received a gradient, and check for unsynchronized weight changes."""
        if self._all_reduces.backward_time is None:
            self._all_reduces.backward_time, self._all_reduces.step_time = time.time_ns(), None
        self._observe(id(param), lambda: [param])

    def _observe(self, source: int, list_weights: Callable[[], Iterable[Tensor]]) -> None:
        if self.on_first_step is not None and can_watch_loop() and not in_compiled_autograd():
            notify, self.on_first_step = self.on_first_step, None
            notify()
        if (count := self._count_steps()) != self._count:
            self._count = count
            self._signals.clear()
        signals = self._signals[source] = self._signals.get(source, 0) + 1
        if signals <= _QUIET_SIGNALS or "silent" in self._reported or not can_watch_loop(self._meter):
            return
        if count != self._sampled_count:
            self._sampled_count = count
            self._courses.clear()
        witnesses = choose_witnesses(list_weights(), _WITNESSES)
        if witnesses and self._courses[source].count_changes(Sample(witnesses)) >= _CHANGES:
            self.warn(
                "silent",
                f"the weights keep changing and no synchronization happens; {self._advice}. This is harmless if the "
                "loop has its own all-reduce, but the pipeline is then unused; keep that all-reduce until you switch",
            )

    def _select_claimed(self, optimizer: Any) -> list[Tensor]:
        ids = {id(param) for param in self._claim.parameters.values()}
        return [param for param in list_parameters(optimizer) if id(param) in ids]

    def survey(self, optimizer: Any) -> None:
        """Count a step of `optimizer`, and warn about gradients that are synchronized twice or not at all."""
        steps = self._optimizer_steps[optimizer] = self._optimizer_steps.get(optimizer, 0) + 1
        if steps % _SURVEY_EVERY and _SURVEY_EVERY % steps:
            return
        if steps <= 2 and self._all_reduces.check_step(optimizer, self._count_steps()):
            self.warn(
                "all-reduced",
                "the loop also all-reduces as many elements as the gradients have. If those are the gradients, the "
                "pipeline adds traffic instead of saving it. Remove the loop's all-reduce of the gradients, and its "
                "division by the world size. This is harmless if they are other values, such as an optimizer's updates",
            )
        if "ignored" not in self._reported and self._may_ignore:
            self._survey_ignored(optimizer)

    def _survey_ignored(self, optimizer: Any) -> None:
        known = parameters_of(self._model)
        if not select_held(optimizer, with_gradients(known)):  # another model's, maybe after this one's group has ended
            return
        layout = ModelLayout(known, self._model)  # this may be inside FSDP's backward: no reshard
        # The claims on a sharded model leave out its ignored parameters.
        others = [each for each in layout.claims if not any(map(is_dtensor, each.parameters.values()))]
        claimed = {id(param) for each in others if each is not self._claim for param in each.parameters.values()}
        params = {name: p for name, p in with_gradients(layout.possibly_added).items() if id(p) not in claimed}
        if names := select_held(optimizer, params):
            self.warn(
                "ignored",
                f"parameter {names[0]!r} is trained and not synchronized. The model's wrapper does not manage it, and "
                "torch does not record whether it was ignored or added later. If it was added, wrap the model after "
                "that. This is harmless if it is rank-local; then list it in model._ddp_params_and_buffers_to_ignore",
            )
