"""`LoopEdits`: follows the optimizer steps of a loop without `attach`, to find its edits of the weights."""

from __future__ import annotations

from typing import Any

from torch import nn

from ptcollect.adapters.checks.sampler import is_watchable
from ptcollect.adapters.optimizer_steps import StepListener, list_parameters
from ptcollect.adapters.parameters.edits import Edits
from ptcollect.foundation.leaves.tree import Leaves


class LoopEdits(StepListener):
    """Finds the edits of those `params` that an optimizer holds, in a loop that calls `note_call` after its steps.

    Without an optimizer, nothing tells an edit from an update.
    """

    def __init__(self, module: nn.Module, params: Leaves) -> None:
        super().__init__()
        self.edits = Edits(module)
        self.step = 0
        """The number of the loop's next call."""
        self._params: Leaves = {}
        self._ids: set[int] = set()
        self._held_ids: set[int] = set()
        self._knows_optimizers = False
        """Whether a whole step has shown which parameters they hold. Until then, all are watched."""
        self._stepped: set[int] = set()
        """The ids of the optimizers that have stepped since the samples were last judged."""
        self._optimizer_count = 0
        """How many optimizers have shared the last step."""
        self._lacks_sample = False
        """Whether an optimizer has stepped since the last sample."""
        self.follow_parameters(params)

    def follow_parameters(self, params: Leaves) -> None:
        """Consider `params` from now on."""
        self._params = {name: param for name, param in params.items() if is_watchable(param)}
        self._ids = set(map(id, self._params.values()))
        self._watch()

    def _watch(self) -> None:
        ids = self._held_ids if self._knows_optimizers else self._ids
        self.edits.watch({name: param for name, param in self._params.items() if id(param) in ids})

    def follows(self, optimizer: Any) -> bool:
        return not self._ids.isdisjoint(map(id, list_parameters(optimizer)))

    def before_step(self, optimizer: Any) -> None:
        held_ids = set(map(id, list_parameters(optimizer)))
        if not held_ids <= self._held_ids:
            self._held_ids |= held_ids
            self._watch()
        if not self._stepped or id(optimizer) in self._stepped:  # several optimizers share one step
            if self._stepped:
                self._end_shared_step()
            self.edits.begin_step(self.step)
        self._stepped.add(id(optimizer))

    def after_step(self, optimizer: Any) -> None:
        if len(self._stepped) == 1:
            self.edits.end_step()
            return
        # With an optimizer for each parameter, a sample of all after each would take quadratic time.
        self._lacks_sample = len(self._stepped) < self._optimizer_count
        if not self._lacks_sample:
            self.edits.extend_step()

    def _end_shared_step(self) -> None:
        if self._lacks_sample:  # fewer optimizers have stepped than in the step before
            self.edits.extend_step()
        self._optimizer_count = len(self._stepped)
        self._stepped, self._lacks_sample = set(), False

    def note_call(self) -> None:
        """Record that the loop has completed a step."""
        if self._held_ids and not self._stepped:  # a scaler has skipped the step, or a CUDA graph has replayed it
            self.edits.begin_step(self.step)
            self.edits.end_step()
        if self._stepped and not self._knows_optimizers:
            self._knows_optimizers = True
            self._watch()
        if self._stepped:
            self._end_shared_step()

    def judge_writes(self) -> None:
        """Judge what the loop has written since its last optimizer step, before a round."""
        if self._held_ids:
            self.edits.judge_writes(self.step)
