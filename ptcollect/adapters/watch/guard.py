"""The guard of an attachment: it warns when weights keep changing and nothing synchronizes them.

It watches effects, through two signals of its own: the steps of all optimizers, and the gradients of a few parameters.
An adapter relies on at most one of them, so a library that bypasses the adapter's hooks still trips the other. While
the adapter's step count advances, the guard only compares two integers. It never communicates.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ptcollect.adapters.model.layout import Claim, ModelLayout
from ptcollect.adapters.watch.optimizer_steps import StepListener, list_parameters
from ptcollect.adapters.watch.samples import Sample, choose_witnesses
from ptcollect.errors import warn_caller
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.gradients import on_gradient
from ptcollect.foundation.leaves.modules import find_rescaled, parameters_of

_WITNESSES = 4  # parameters whose gradients are watched
_QUIET_SIGNALS = 2  # that pass without a look at the weights
_CHANGES = 4  # of the weights without synchronization, before a warning
_SURVEY_EVERY = 64  # optimizer steps, after the powers of two up to it


@dataclass
class _Course:
    """The values that some weights have taken since the last synchronization."""

    pending: list[Sample] = field(default_factory=list)
    values: list[Tensor] = field(default_factory=list)

    def count_changes(self, sample: Sample) -> int:
        """Add `sample`, and return how often the weights have moved on to new values."""
        self.pending.append(sample)
        while self.pending and self.pending[0].has_arrived:
            value = self.pending.pop(0).read()
            distances = [float(torch.dist(value, each)) for each in self.values if each.shape == value.shape]
            if not distances or min(distances) < 0.01 * distances[-1]:  # perturbed and restored, as by SAM
                self.values = [value]
            elif distances[-1]:
                self.values.append(value)
        return len(self.values) - 1


class Guard(StepListener):
    """Warns once for each kind of problem, and never raises.

    Args:
        claim: what the attachment synchronizes.
        model: the attached module.
        count_steps: returns a value that changes whenever the adapter has handled a step.
        advice: what the user can do if that stops.
    """

    def __init__(self, claim: Claim, model: nn.Module, count_steps: Callable[[], Hashable], advice: str) -> None:
        super().__init__()
        self._claim, self._model, self._count_steps, self._advice = claim, model, count_steps, advice
        self._count = count_steps()
        self._signals: dict[int, int] = {}
        self._courses: defaultdict[int, _Course] = defaultdict(_Course)
        self._optimizer_steps: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._reported: set[str] = set()
        self._hooks: list[Any] = []
        self.choose_witnesses()

    def choose_witnesses(self) -> None:
        """Watch the gradients of a few of the parameters that are trained now."""
        self._remove_hooks()
        rescaled = find_rescaled(self._model)
        params = [param for param in self._claim.parameters.values() if id(param) not in rescaled]
        hook = partial(_report_gradient, weakref.ref(self))  # a parameter that held its guard would never be freed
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

    def after_step(self, optimizer: Any) -> None:
        steps = self._optimizer_steps[optimizer] = self._optimizer_steps.get(optimizer, 0) + 1
        if steps % _SURVEY_EVERY == 0 or _SURVEY_EVERY % steps == 0:
            self._survey(optimizer)
        self._observe(id(optimizer), lambda: self._select_claimed(optimizer))

    def note_gradient(self, param: Tensor) -> None:
        """Handle a gradient of a witness."""
        self._observe(id(param), lambda: [param])

    def _observe(self, source: int, list_weights: Callable[[], Iterable[Tensor]]) -> None:
        if (count := self._count_steps()) != self._count:
            self._count = count
            self._signals.clear()
            self._courses.clear()
        signals = self._signals[source] = self._signals.get(source, 0) + 1
        if signals <= _QUIET_SIGNALS or "silent" in self._reported:
            return
        witnesses = choose_witnesses(list_weights(), _WITNESSES)
        if witnesses and self._courses[source].count_changes(Sample(witnesses)) >= _CHANGES:
            self.warn("silent", f"the weights keep changing and no synchronization happens; {self._advice}")

    def _select_claimed(self, optimizer: Any) -> list[Tensor]:
        ids = {id(param) for param in self._claim.parameters.values()}
        return [param for param in list_parameters(optimizer) if id(param) in ids]

    def _survey(self, optimizer: Any) -> None:
        """Look for parameters that `optimizer` trains, that belong to the model, and that nothing synchronizes."""
        suspects = {id(param) for param in list_parameters(optimizer) if param.grad is not None}
        suspects.difference_update(map(id, self._claim.parameters.values()))
        if not suspects or "uncovered" in self._reported:
            return
        layout = ModelLayout(parameters_of(self._model), self._model)  # this may be inside FSDP's backward: no reshard
        suspects.intersection_update(map(id, layout.parameters.values()))
        for claim in layout.claims:
            suspects.difference_update(map(id, claim.parameters.values()))
        if suspects and (name := next((name for name, p in layout.unmanaged.items() if id(p) in suspects), "")):
            self.warn(
                "uncovered",
                f"parameter {name!r} is trained and not synchronized, because it was added, replaced or unfrozen "
                "after the model was wrapped or attached; call remove(), wrap the model again, and attach again",
            )


@eager
def _report_gradient(reference: weakref.ref[Guard], param: Tensor) -> None:
    if (guard := reference()) is not None:
        guard.note_gradient(param)
