"""The guard of a parameter pipeline, which also watches the rounds and the local steps between them."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn

from ptcollect.adapters.guard import Guard
from ptcollect.adapters.model.layout import Claim
from ptcollect.adapters.samples import Sample, choose_witnesses
from ptcollect.torch_internals import at_end_of_backward, count_collectives, graph_task
from ptcollect.torch_internals.models import watch_state_dict

_WITNESSES = 8  # parameters whose values are sampled
_IN_A_ROW = {"not local": 3, "undone": 2, "skipped": 3}  # occurrences before a warning
_ADVICE = (
    "it has seen no step of a torch.optim.Optimizer that holds them. Pass the object whose step() updates the "
    "weights to attach; if there is none, call remove(), and use sync_params after each update"
)


class RoundGuard(Guard):
    """Takes samples in the steps around a round, and reads them at the next round, where the host waits anyway."""

    def __init__(self, claim: Claim, model: nn.Module) -> None:
        self._updates, self._is_updating = 0, False
        self._collectives, self._has_communicated = 0, False
        self._collectives_at_step = 0
        self.allowed_collectives: int | None = None
        """In a whole step. None: only backward and the optimizer are watched; a custom loop knows its own."""
        self._streaks = dict.fromkeys(_IN_A_ROW, 0)
        self._samples: dict[str, Sample] = {}
        self._loads: dict[str, Sample] = {}
        self._load_hooks = ExitStack()
        self._witnesses: list[Tensor] = []
        # Within one step of LBFGS the weights change many times.
        super().__init__(claim, model, lambda: object() if self._is_updating else self._updates, _ADVICE)

    def choose_witnesses(self) -> None:
        super().choose_witnesses()
        self._witnesses = choose_witnesses(self._claim.parameters.values(), _WITNESSES)
        self.forget()
        self._load_hooks.close()
        ids = set(map(id, self._witnesses))
        hooks = [partial(_call_weakly, weakref.WeakMethod(each)) for each in (self._note_access, self._note_load)]
        for module in self._model.modules():
            if not ids.isdisjoint(map(id, module.parameters(recurse=False))):
                self._load_hooks.push(watch_state_dict(module, *hooks))

    def stop(self) -> None:
        super().stop()
        self._load_hooks.close()

    def forget(self) -> None:
        """Drop all samples, after the attachment has loaded weights."""
        self._samples, self._loads = {}, {}

    def note_average(self) -> None:
        """Handle an average of the weights outside of a round, or its end."""
        self._samples, self._loads = {}, self._loads if "after" in self._loads else {}

    def _tally(self, kind: str, has_occurred: bool, message: str) -> None:
        self._streaks[kind] = self._streaks[kind] + 1 if has_occurred else 0
        if self._streaks[kind] >= _IN_A_ROW[kind]:
            self.warn(kind, message)

    # Steps of optimizers.

    def begin_update(self, keeps_global_weights: Callable[[], bool]) -> None:
        """Handle the start of an optimizer step."""
        loads, self._loads = self._loads, {}
        if "after" in loads and keeps_global_weights():
            before, after, now = loads["before"].read(), loads["after"].read(), Sample(self._witnesses).read()
            if not torch.equal(before, after) and torch.equal(after, now):  # a swap for evaluation has been undone
                self._reported.discard("loaded")  # each load is a problem of its own
                self.warn(
                    "loaded",
                    "weights were loaded without the handle's checkpoint, so the next round treats the change as "
                    "training and overshoots; call handle.load_state_dict() after loading the model, or handle.reset()",
                )
        if "after round" in self._samples and "before next" not in self._samples:
            self._samples["before next"] = Sample(self._witnesses)
        self._is_updating, self._collectives = True, self._count_collectives()

    def end_update(self) -> None:
        """Handle the end of an optimizer step."""
        self._updates, self._is_updating, self._loads = self._updates + 1, False, {}
        self._note_collectives(self._collectives)

    def note_gradient(self, param: Tensor) -> None:
        super().note_gradient(param)
        if graph_task() != -1 and len(self._claim.ranks) > 1:
            before = self._count_collectives()
            at_end_of_backward(lambda: self._note_collectives(before))

    def _count_collectives(self) -> int:
        return count_collectives(self._claim.ranks) if len(self._claim.ranks) > 1 else 0

    def _note_collectives(self, before: int) -> None:
        self._has_communicated = self._has_communicated or self._count_collectives() != before

    # Steps of the pipeline.

    def begin_step(self, *, is_round: bool, precedes_round: bool, is_indirect: bool) -> None:
        """Handle a step of the pipeline. `is_indirect`: an optimizer holds tensors that the model does not."""
        self._check_locality(is_round=is_round)
        if "before next" in self._samples and "after next" not in self._samples:
            if is_indirect:  # the loop copies master weights into the model after the step
                self._samples["before next"] = self._samples["after round"]
            self._samples["after next"] = Sample(self._witnesses)
        if is_round:
            samples, self._samples = self._samples, {}
            self._check_undoing(samples)
            if "upcoming" in samples:
                self._samples = {"previous": samples["upcoming"], "before round": Sample(self._witnesses)}
        elif precedes_round:
            self._samples["upcoming"] = Sample(self._witnesses)

    def _check_locality(self, *, is_round: bool) -> None:
        before, self._collectives_at_step = self._collectives_at_step, self._count_collectives()
        count, has_communicated, self._has_communicated = (
            self._collectives_at_step - before,
            self._has_communicated,
            False,
        )
        if self.allowed_collectives is not None and not is_round:
            has_communicated = has_communicated or count > self.allowed_collectives
        elif is_round and not has_communicated and self.allowed_collectives is not None:
            return  # a round may communicate, and says nothing about the local steps
        self._tally(
            "not local",
            has_communicated,
            f"steps that should be local communicate across its ranks, with {count} collectives per step. The ranks "
            "wait for each other, and an optimizer that divides its work between them trains each parameter on one "
            "rank's data; use a single-device optimizer, and gather metrics less often",
        )

    def end_round(self, *, was_skipped: bool) -> None:
        """Handle the result of a round."""
        if "before round" in self._samples and not was_skipped:
            self._samples["after round"] = Sample(self._witnesses)
        self._tally(
            "skipped",
            was_skipped,
            "every round meets NaN or Inf and is skipped, so training makes no progress; an optimizer's state may hold "
            "NaN. Reload a checkpoint on all ranks",
        )

    def _check_undoing(self, samples: dict[str, Sample]) -> None:
        """Warn if the step after a round jumps back to within an ordinary step of the weights before the round."""
        if "after next" not in samples:
            return
        values = {name: sample.read() for name, sample in samples.items()}
        moved = values["after round"] != values["before round"]  # streaming moves one fragment

        def measure(start: str, end: str) -> float:
            return float(torch.dist(values[start][moved], values[end][moved]))

        if moved.any():
            ordinary, jump = measure("previous", "before round"), measure("before next", "after next")
            remainder = measure("before round", "after next")
            self._tally(
                "undone",
                remainder <= 3 * ordinary and jump > 2 * max(remainder, ordinary),
                "the step after each round undoes that round, so the replicas drift apart; something computes the "
                "weights from its own copy. If the optimizer holds master weights as its parameters, attach to a "
                "module that holds those; if the copy is in its state, name the key in optimizer_state=",
            )

    # Loading of weights.

    def _note_access(self) -> None:
        # Also when saving, because torch.distributed.checkpoint loads into the result of state_dict().
        if "before" not in self._loads:
            self._loads["before"] = Sample(self._witnesses)

    def _note_load(self) -> None:
        if "before" in self._loads:
            self._loads["after"] = Sample(self._witnesses)


def _call_weakly(reference: weakref.WeakMethod[Callable[[], None]]) -> None:
    if (method := reference()) is not None:  # a copy of the model must not keep the attachment alive
        method()
