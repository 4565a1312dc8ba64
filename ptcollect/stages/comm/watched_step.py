"""Notice when custom code reads ``context.step`` although nothing counts the steps."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def watch_step(context: Any, report: Callable[[], None]) -> None:
    """Make `context` and its copies call `report` when custom code reads their step."""
    context._watched_step = context.step, report
    vars(context).pop("step", None)


class WatchedStep:
    """The class attribute `Context.step`. Python asks it only if the instance has no step, so others pay nothing."""

    def __get__(self, context: Any, owner: type | None = None) -> int:
        if context is None:
            return 0  # the default of the field
        step, report = context._watched_step
        # Built-in stages get the same context as custom ones, and may always read it.
        reader = sys._getframe(1).f_globals.get("__name__", "")
        if reader.partition(".")[0] not in ("ptcollect", "dataclasses"):
            report()
        return int(step)
