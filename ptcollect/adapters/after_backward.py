"""Callbacks that run after all other end-of-backward callbacks, in the same order on all ranks."""

from __future__ import annotations

import itertools
import threading
import weakref
from collections.abc import Callable

from ptcollect.foundation.torch_internals import at_end_of_backward
from ptcollect.foundation.tracebacks import drop_internal_frames

_serial_numbers = itertools.count()
_thread = threading.local()


class Turn:
    """Schedules a callback to run after backward, in the same order on all ranks.

    The callbacks of several `Turn` objects run in the order in which those objects were created, even if backward
    queues them in another order.
    """

    def __init__(self) -> None:
        self._number = next(_serial_numbers)

    def queue(self, function: Callable[[], None]) -> None:
        """Schedule `function` to run after the end-of-backward callbacks of DDP, FSDP and other handles.

        Call this from an end-of-backward callback.
        """
        # Only autograd holds the queue, so a pass that fails leaves nothing behind.
        queue = _thread.queue() if hasattr(_thread, "queue") else None
        if queue is None or queue.has_run:
            queue = _Queue()
            _thread.queue = weakref.ref(queue)
        queue.functions[self._number] = function
        at_end_of_backward(queue.run)


class _Queue:
    def __init__(self) -> None:
        self.functions: dict[int, Callable[[], None]] = {}
        self.has_run = False

    def run(self) -> None:
        functions, self.functions, self.has_run = self.functions, {}, True
        try:
            for number in sorted(functions):
                functions[number]()
        except Exception as error:
            drop_internal_frames(error)
            raise
