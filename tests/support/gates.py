"""Speeds up, for tests, the deadlock detection of a rank that waits for its peers at an outer step."""

from contextlib import ExitStack
from unittest import mock

from ptcollect.interpreters.runtime import gate, notices, watchdog


def hasten_notices():
    """Return a context manager that shortens the polling intervals of the deadlock detection.

    It also disables the detection of waits that torch does not record, which depends on timing.
    """
    stack = ExitStack()
    stack.enter_context(mock.patch.object(watchdog, "_WATCH_SECONDS", 0.03))
    stack.enter_context(mock.patch.object(gate, "_LOOK_SECONDS", 0.03))
    stack.enter_context(mock.patch.object(notices, "_STILL_LOOKS", -1))
    return stack
