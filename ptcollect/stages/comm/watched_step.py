"""Detect custom code that reads ``context.step`` in a pipeline that has no step counter."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, TypeVar

C = TypeVar("C")


def watch_step(context: C, report: Callable[[], None]) -> C:
    """Return a copy of `context` that calls `report` when custom code reads its step, as its own copies do."""
    original: Any = context
    copy: C = original.replace(_watched_step=(original.step, report))
    vars(copy).pop("step", None)
    return copy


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
