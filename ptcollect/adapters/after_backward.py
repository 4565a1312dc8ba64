"""`overlap` that finishes by itself when ``backward()`` returns, as DDP does."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from typing import Any

from ptcollect.adapters.overlap_handle import Overlap
from ptcollect.compiling import eager
from ptcollect.torch_internals import at_end_of_backward

_serial_numbers = itertools.count()
_thread = threading.local()


class AutomaticOverlap(Overlap):
    """Waits at the end of each backward pass.

    `after_ddp` says that a DDP over other ranks rewrites the gradients at the end of backward.
    """

    def __init__(self, *args: Any, after_ddp: bool, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.is_accumulating: Callable[[], bool] = lambda: False
        """Whether the running pass is followed by another, as under ``no_sync``."""
        self._after_ddp = after_ddp
        self._number = next(_serial_numbers)

    @eager
    def _record(self, name: str) -> None:
        if not self.is_accumulating():
            super()._record(name)

    @eager
    def _end_pass(self) -> None:
        if self._step is not None and self._step.in_pass:
            self._step.end_pass(snapshot=self._after_ddp)
            vars(_thread)[str(self._number)] = self
            # After the callbacks of DDP and of other handles, whose calls may be ahead in the queue.
            at_end_of_backward(_wait_for_all)

    def _describe_new_parameter(self, name: str) -> str:
        return (
            f"attach: the model has a new parameter {name!r}, which would not be synchronized; after adding or "
            "replacing layers call handle.remove() and attach again"
        )


def _wait_for_all() -> None:
    """Wait in order of creation, which is the same on all ranks; the order in which backward ends need not be."""
    handles = sorted(vars(_thread).values(), key=lambda handle: handle._number)
    vars(_thread).clear()
    for handle in handles:
        if handle._step is not None:
            handle.wait()
