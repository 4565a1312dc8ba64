"""A test helper that makes ranks detect a deadlock sooner while they wait to average their parameters."""

from contextlib import ExitStack
from unittest import mock

from ptcollect.interpreters.runtime import gate, notices, watchdog


def hasten_notices():
    """Return a context manager that shortens the polling intervals of the deadlock detection.

    It also disables the timing-dependent heuristic that detects a rank blocked in an operation that torch does not
    record.
    """
    stack = ExitStack()
    stack.enter_context(mock.patch.object(watchdog, "_WATCH_SECONDS", 0.03))
    stack.enter_context(mock.patch.object(gate, "_LOOK_SECONDS", 0.03))
    stack.enter_context(mock.patch.object(notices, "_STILL_LOOKS", -1))
    return stack
