"""Calls on the communication thread whose results are needed in later calls.

They are a cache of a pure function, and no state: what has not begun here, as after a restart, begins when it is asked
for.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import TypeAlias

import torch

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.profiling import span
from ptcollect.foundation.state.layout import StageStates, State, named, unnamed, updated
from ptcollect.stages.pipeline import Pipeline

Submit: TypeAlias = "Callable[[Pipeline, Leaves, State], Future[tuple[Leaves, State]]]"
"""Has a call performed after all that was submitted before it."""


@dataclass(eq=False)
class Begun:
    """A call that has begun."""

    pipeline: Pipeline
    tree: Leaves
    outcome: Future[tuple[Leaves, State]]
    meter: object
    """That of the handle that began it, if one did."""

    def is_of(self, pipeline: Pipeline, tree: Leaves) -> bool:
        """Whether it is the call of `pipeline` on `tree`, or on a copy of that."""
        if self.tree.keys() != tree.keys() or self.pipeline != pipeline:
            return False
        return all(_is_same(leaf, tree[path]) for path, leaf in self.tree.items())


def _is_same(a: torch.Tensor, b: torch.Tensor) -> bool:
    return a is b or ((a.device, a.dtype) == (b.device, b.dtype) and torch.equal(a, b))


@dataclass(eq=False)
class Prefetched:
    """Those that have begun on one group and have not been asked for."""

    submit: Submit
    calls: list[Begun]
    meter: object

    def begin(self, pipeline: Pipeline, tree: Leaves, state: StageStates, step: int) -> None:
        """See `Prefetcher`."""
        if tree:
            self._begun(pipeline, tree, state, step)

    def result(self, pipeline: Pipeline, tree: Leaves, state: StageStates, step: int) -> tuple[Leaves, StageStates]:
        """See `Prefetcher`."""
        if not tree:  # as where no leaf of a fragment is trained
            return {}, state
        call = self._begun(pipeline, tree, state, step)
        self.calls.remove(call)
        with span("wait for {!r}", pipeline):
            out, after = call.outcome.result()
        return out, updated(state, unnamed(pipeline.state_names, after), tree)

    def _begun(self, pipeline: Pipeline, tree: Leaves, state: StageStates, step: int) -> Begun:
        found = next((call for call in self.calls if call.is_of(pipeline, tree)), None)
        if found is None:
            given = {"step": step, **named(pipeline.state_names, state)} if pipeline.stateful else {}
            found = Begun(pipeline, tree, self.submit(pipeline, tree, given), self.meter)
            self.calls.append(found)
        return found
