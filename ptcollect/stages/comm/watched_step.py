"""Detect custom code that reads ``context.step`` in a pipeline that has no step counter."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def watch_step(context: Any, report: Callable[[], None]) -> None:
    """Make `context` and its copies call `report` when custom code reads their step."""
    context._watched_step = context.step, report
    vars(context).pop("step", None)


class WatchedStep:
    """A descriptor for `Context.step` that reports reads by custom code.

    Python calls it only if the instance has no ``step`` attribute, so unwatched contexts have no overhead.
    """

    def __get__(self, context: Any, owner: type | None = None) -> int:
        if context is None:
            return 0  # the default of the field
        step, report = context._watched_step
        # Built-in stages get the same context as custom ones, and may always read it.
        reader = sys._getframe(1).f_globals.get("__name__", "")
        if reader.partition(".")[0] not in ("ptcollect", "dataclasses"):
            report()
        return int(step)
