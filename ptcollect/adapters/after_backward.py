"""Work that must follow everything else at the end of backward, in the same order on all ranks."""

from __future__ import annotations

import itertools
import threading
import weakref
from collections.abc import Callable

from ptcollect.foundation.torch_internals import at_end_of_backward

_serial_numbers = itertools.count()
_thread = threading.local()


class Turn:
    """A place in the order. Turns run in order of creation; the order in which backward reaches them may differ."""

    def __init__(self) -> None:
        self._number = next(_serial_numbers)

    def queue(self, function: Callable[[], None]) -> None:
        """From a callback at the end of backward: call `function` after those of DDP, FSDP and other handles."""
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
        for number in sorted(functions):
            functions[number]()
