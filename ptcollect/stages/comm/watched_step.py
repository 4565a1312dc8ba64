"""Raise if custom code reads ``context.step`` or ``comm.step`` in a pipeline that has no step counter."""

from __future__ import annotations

import sys
from typing import Any, TypeVar

from ptcollect.errors import PipelineError

C = TypeVar("C")


class _Uncounted(int):
    """A zero that can be told from a first step."""


UNCOUNTED = _Uncounted()
"""The step of a pipeline without a counter. Built-in code passes it on like any other, also into traced calls."""


def watch_step(holder: C, reader: object) -> C:
    """Return a copy of a context or a comm whose step raises if custom code reads it. The error names `reader`."""
    original: Any = holder
    copy: C = original.replace(_step_reader=reader)
    vars(copy).pop("step", None)
    return copy


class WatchedStep:
    """A descriptor for `Context.step` and `Comm.step` that raises for custom code.

    Python calls it only if the instance has no ``step`` attribute, so unwatched ones have no overhead.
    """

    def __get__(self, holder: Any, owner: type | None = None) -> int:
        if holder is None:
            return 0  # the default of the field
        # Built-in stages get the same context as custom ones, and may always read it.
        module = sys._getframe(1).f_globals.get("__name__", "")
        if module.partition(".")[0] in ("ptcollect", "dataclasses"):
            return UNCOUNTED
        raise PipelineError(
            f"{holder._step_reader} reads the step, which would stay 0 because no stage counts the steps; declare "
            "uses_step=True in the class or in @reducer, or under @transform, add the parameter step"
        )
