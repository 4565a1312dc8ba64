"""Labels a pipeline's work as ``ptcollect: ...`` in `torch.profiler`, and reports it to the planner.

A span covers either uninterrupted computation or one network wait, because coroutines interleave and spans must nest.
"""

from __future__ import annotations

import threading
from collections.abc import Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.torch_internals import profiling

_nothing = nullcontext()


def span(what: str, *about: object) -> AbstractContextManager[object]:
    """Name the block ``what.format(*about)`` in a profile, if one is being taken."""
    if not profiling():
        return _nothing
    return torch.profiler.record_function(f"ptcollect: {what.format(*about)}")


class Tracer:
    """An observer of the computation that a rank does between messages, such as the planner's simulated clock."""

    def trace_work(self, what: str, numbers: int) -> None:
        """Record that this rank runs `what`, such as ``"encode int8()"`` or ``"copy"``, on `numbers` elements."""

    def reduces(self, reducer: Any, x: Tensor, comm: Any) -> Coroutine[Any, Any, Tensor] | None:
        """Return a coroutine to run in place of `reducer` on one leaf, or ``None`` to run the reducer itself."""
        return None


class _Watching(threading.local):
    by: Tracer | None = None


_watching = _Watching()


@contextmanager
def use_tracer(by: Tracer | None) -> Iterator[None]:
    """Make `by` this thread's `Tracer` for the duration of the block."""
    before, _watching.by = tracer(), by
    try:
        yield
    finally:
        _watching.by = before


def tracer() -> Tracer | None:
    """Return this thread's active `Tracer`, or None."""
    return _watching.by


def trace_work(what: str, numbers: int) -> None:
    """Report the operation `what` on `numbers` elements to the active `Tracer`, so that `plan` can count its time."""
    by = _watching.by
    if by is not None:
        by.trace_work(what, numbers)
