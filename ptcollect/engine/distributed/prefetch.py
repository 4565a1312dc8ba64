"""Prefetched pipeline calls, which run in the background and whose results are consumed in later steps.

They are not part of the pipeline's state, because their results can be recomputed. If this process has not started a
call, for example after a restart, the call starts when its result is requested.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import TypeAlias

import torch

from ptcollect.engine.call.caller import Outcome
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.profiling import span
from ptcollect.foundation.state.layout import (
    StageStates,
    State,
    key_stage_states,
    order_stage_states,
    update_leaf_entries,
)
from ptcollect.stages.pipeline import Pipeline

Submit: TypeAlias = "Callable[[Pipeline, Leaves, State], Future[Outcome]]"
"""Queues a call after all calls submitted before it."""


@dataclass(eq=False)
class Begun:
    """A prefetched call that has been started: its pipeline, its input and the future of its result."""

    pipeline: Pipeline
    tree: Leaves
    outcome: Future[Outcome]
    meter: object
    """The meter of the handle that started the call, if any."""

    def matches_call(self, pipeline: Pipeline, tree: Leaves, meter: object) -> bool:
        """Return whether this is the call of `pipeline` on `tree`, or on an equal copy of `tree`."""
        if self.tree.keys() != tree.keys() or self.pipeline != pipeline:
            return False
        # `pipeline` names its step. A handle that repeats the step after an error has other weights by then, but the
        # peers expect no second call.
        if meter is not None and meter is self.meter:
            return True
        return all(_is_same(leaf, tree[path]) for path, leaf in self.tree.items())


def _is_same(a: torch.Tensor, b: torch.Tensor) -> bool:
    return a is b or ((a.device, a.dtype) == (b.device, b.dtype) and torch.equal(a, b))


@dataclass(eq=False)
class Prefetched:
    """The prefetched calls on one group whose results have not been consumed yet. Implements `Prefetcher`."""

    submit: Submit
    calls: list[Begun]
    meter: object
    _consumed: list[Begun] = field(default_factory=list)

    def begin(self, pipeline: Pipeline, tree: Leaves, state: StageStates, step: int) -> None:
        """Start `pipeline` on `tree` in the background, unless it has been started already. See `Prefetcher`."""
        if tree:
            self._find_or_start(pipeline, tree, state, step)

    def result(self, pipeline: Pipeline, tree: Leaves, state: StageStates, step: int) -> tuple[Leaves, StageStates]:
        """Wait for the result of `pipeline` on `tree`, starting the call if necessary. See `Prefetcher`."""
        if not tree:  # as where no leaf of a fragment is trained
            return {}, state
        call = self._find_or_start(pipeline, tree, state, step)
        self.calls.remove(call)
        with span("wait for {!r}", pipeline):
            outcome = call.outcome.result()
        self._consumed.append(call)
        return outcome.tree, update_leaf_entries(state, order_stage_states(pipeline.state_names, outcome.state), tree)

    def restore_consumed(self) -> None:
        """Keep the results that a failed step has consumed for its repetition. The peers may not repeat theirs."""
        self.calls.extend(self._consumed)

    def _find_or_start(self, pipeline: Pipeline, tree: Leaves, state: StageStates, step: int) -> Begun:
        found = next((call for call in self.calls if call.matches_call(pipeline, tree, self.meter)), None)
        if found is None:
            named_state = {"step": step, **key_stage_states(pipeline.state_names, state)} if pipeline.stateful else {}
            found = Begun(pipeline, tree, self.submit(pipeline, tree, named_state), self.meter)
            self.calls.append(found)
        return found
