"""Names for `torch.profiler`: what a pipeline does shows up as ``ptcollect: ...``.

Spans cover what runs without a pause, and each wait for the network: coroutines take turns, and spans must nest.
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
    """Who is told of the work that a rank does between messages; the planner's clock is one."""

    def trace_work(self, what: str, numbers: int) -> None:
        """This rank now does `what`, such as ``"encode int8()"`` or ``"copy"``, on so many numbers."""

    def reduces(self, reducer: Any, x: Tensor, comm: Any) -> Coroutine[Any, Any, Tensor] | None:
        """What stands in for a reducer on one leaf; ``None``: the reducer itself."""
        return None


class _Watching(threading.local):
    by: Tracer | None = None


_watching = _Watching()


@contextmanager
def traced(by: Tracer | None) -> Iterator[None]:
    """Tell `by` of all work on this thread while the block runs."""
    before, _watching.by = tracer(), by
    try:
        yield
    finally:
        _watching.by = before


def tracer() -> Tracer | None:
    """Who is told of work on this thread."""
    return _watching.by


def trace_work(what: str, numbers: int) -> None:
    """Say that this rank does `what` on so many numbers, for a plan to take the time into account."""
    by = _watching.by
    if by is not None:
        by.trace_work(what, numbers)
