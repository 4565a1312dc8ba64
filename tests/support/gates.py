"""Shortens the time that a rank at a round needs to find proof that a peer cannot come."""

from contextlib import ExitStack
from unittest import mock

from ptcollect.interpreters.runtime import gate, notices, watchdog


def hasten_notices():
    """Return a context for that. It switches off the notice of unrecorded waits, which depends on timing."""
    stack = ExitStack()
    stack.enter_context(mock.patch.object(watchdog, "_WATCH_SECONDS", 0.03))
    stack.enter_context(mock.patch.object(gate, "_LOOK_SECONDS", 0.03))
    stack.enter_context(mock.patch.object(notices, "_STILL_LOOKS", -1))
    return stack
