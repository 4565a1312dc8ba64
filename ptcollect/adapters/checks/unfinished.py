"""Warns of a run that ends with local steps that no round has averaged."""

from __future__ import annotations

import atexit
import functools
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from ptcollect.engine.distributed.process_groups import Members, members_of
from ptcollect.errors import warn_caller
from ptcollect.foundation.options import Group
from ptcollect.foundation.torch_internals import exists
from ptcollect.foundation.torch_internals.destruction import call_after_destruction
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.parameters.local_steps import count_unaveraged_steps

_runs: list[LocalSteps] = []
"""The runs that have not ended. They outlive their models, which a training function may free when it returns."""


class LocalSteps:
    """Counts the steps of `pipeline` since the ranks of `group` last had the same weights.

    It calls `announce_end` if the run ends between two rounds, unless an exception ends it.
    """

    def __init__(self, owner: str, pipeline: Pipeline, group: Group | None, announce_end: Callable[[], None]) -> None:
        self._owner, self._pipeline, self._announce_end = owner, pipeline, announce_end
        dims = members_of(group)
        self._groups: list[Any] = [dim.group for dim in dims if type(dim) is Members]
        self._process = os.getpid()  # a forked child ends too
        self._steps = self._averaged_at = self._reported_at = self._postponed = 0
        if any(dim.size > 1 for dim in dims):
            _watch_exit()
            _runs.append(self)
            if self._groups:
                call_after_destruction(_end_runs_without_group)

    def note_step(self, steps: int, postponed: int = 0) -> None:
        """Record the pipeline's step count, and the number of further steps taken while a round is postponed."""
        self._steps, self._postponed = steps, postponed

    def note_average(self) -> None:
        """Record that the ranks have the same weights."""
        self._averaged_at = self._steps

    def note_export(self) -> None:
        """Record that the average of the present weights has been saved, so that the run may end here."""
        self._reported_at = self._steps

    def restart(self, steps: int) -> None:
        """Reset the counters after loading a checkpoint that was saved at step `steps`.

        Unaveraged steps from before the checkpoint give no warning, because the run that saved it has reported them.
        """
        self._steps, self._averaged_at, self._reported_at, self._postponed = steps, 0, steps, 0

    def count_unaveraged(self) -> int:
        """Return how many of the last steps have left the ranks with different weights."""
        return min(count_unaveraged_steps(self._pipeline, self._steps), self._steps - self._averaged_at)

    @property
    def are_pending(self) -> bool:
        """Whether the ranks' weights differ, because of steps that nothing has averaged."""
        return bool(self.count_unaveraged() or self._postponed)

    def end(self, how: str) -> None:
        """End the run, and warn if it has local steps that were never averaged, unless an exception ends it."""
        if self not in _runs:
            return
        _runs.remove(self)
        announce_end, self._announce_end, self._groups = self._announce_end, lambda: None, []
        count = self.count_unaveraged() or self._postponed
        if not count or os.getpid() != self._process or _is_failing():
            return
        announce_end()
        if self._steps != self._reported_at:
            never = ", and no round has run" if count == self._steps < self._pipeline.period else ""
            warn_caller(
                f"{self._owner}: {how} with {count} local step{'s' * (count > 1)} that the ranks have not averaged"
                f"{never}, so each rank has a different model; call handle.finish() on all ranks before the final "
                "save, unless the run will be resumed from the handle's checkpoint",
                RuntimeWarning,
            )


def _is_failing() -> bool:
    error = sys.exc_info()[1]
    return error is not None and not isinstance(error, SystemExit)


@functools.cache
def _watch_exit() -> None:
    atexit.register(_end_all_runs)


def _end_runs_without_group() -> None:
    _end_runs([run for run in _runs if not all(map(exists, run._groups))], "its process group is destroyed")


def _end_all_runs() -> None:
    if not hasattr(sys, "last_value") or hasattr(sys, "ps1"):  # a prompt keeps its last error, a script only a crash
        _end_runs(list(_runs), "the process exits")


def _end_runs(runs: list[LocalSteps], how: str) -> None:
    with ExitStack() as stack:  # a warning may raise, and all runs must still end
        for run in runs:
            stack.callback(run.end, how)
