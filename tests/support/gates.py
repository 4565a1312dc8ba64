"""A test helper that makes ranks detect a deadlock sooner while they wait to average their parameters."""

import warnings
from contextlib import ExitStack
from unittest import mock

from ptcollect.engine.distributed import driver as watchdog
from ptcollect.engine.distributed import gate
from ptcollect.engine.distributed import gate as notices
from ptcollect.foundation.torch_internals.flight_recorder import count_unrecorded_operations


def hasten_notices():
    """Return a context manager that shortens the polling intervals of the deadlock detection.

    It also disables the timing-dependent heuristic that detects a rank blocked in an operation that torch does not
    record. Where torch records nothing, the comparison of the ranks' counts of collectives stays on.
    """
    stack = ExitStack()
    stack.enter_context(mock.patch.object(watchdog, "_WATCH_SECONDS", 0.03))
    stack.enter_context(mock.patch.object(gate, "_LOOK_SECONDS", 0.03))
    if not count_unrecorded_operations():
        stack.enter_context(mock.patch.object(notices, "_STILL_LOOKS", -1))
        return stack
    publish = notices.Notices.publish

    def publish_counts(self, barrier, progress):
        publish(self, barrier, progress._replace(is_behind=False))

    stack.enter_context(mock.patch.object(notices.Notices, "publish", publish_counts))
    stack.enter_context(warnings.catch_warnings())
    warnings.filterwarnings("ignore", ".* the result depends on timing")
    return stack
