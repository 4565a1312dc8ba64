"""In-place updates of error-feedback residuals, for training integrations that own their pipeline state.

A step that fails or is not finite must leave the state unchanged, so old residuals cannot be overwritten while buckets
are in flight. Instead, each new residual is written over its donated gradient, and the result stays encoded. When the
whole step has proved finite, `ResidualReuse.commit` moves the residuals into the state and decodes the results.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Iterable
from functools import partial
from weakref import ref

from torch import Tensor

from ptcollect.foundation.leaves.gradients import run_deferred
from ptcollect.foundation.state.layout import State


class ResidualReuse:
    """Tracks which residual tensors can safely be updated in place, and the writes deferred to the end of a step."""

    def __init__(self) -> None:
        self._owned: dict[int, ref[Tensor]] = {}  # by id
        self.deferred: list[Callable[[], None]] = []
        self.was_offered = False
        """Whether a stage has offered to update residuals in place, since the adapter last cleared this."""
        self._overwriting = False  # whether the step under way relies on `owns`
        self._idle = threading.Event()  # cleared from the commit until the adapter has the new state
        self._idle.set()
        self._committer: int | None = None  # on a device, backward's own thread commits
        self._lock = threading.Lock()

    def adopt(self, residuals: Iterable[Tensor]) -> None:
        """Take ownership of newly allocated `residuals`, so that later steps may overwrite them in place."""
        with self._lock:
            for residual in residuals:
                # The callback is a built-in, because Python ignores a Ctrl-C that arrives in a finalizer's code.
                self._owned[id(residual)] = ref(residual, partial(self._owned.pop, id(residual)))

    def owns(self, residuals: Iterable[Tensor]) -> bool:
        """Return whether all of `residuals` may be overwritten."""
        with self._lock:
            owned = all(id(residual) in self._owned for residual in residuals)
            self._overwriting |= owned
            self.was_offered = True
        return owned

    def hand_out(self, get_state: Callable[[], State]) -> State:
        """Return a snapshot of the adapter's state that later in-place updates will not modify."""
        with self._lock:
            if self._committer != threading.get_ident():
                self._idle.wait()
            if self._overwriting:  # requested during backward
                return copy.deepcopy(get_state())
            self._owned.clear()
            return get_state()

    def release(self) -> None:
        """Give up ownership of the current residuals between two steps, because other code now refers to them."""
        with self._lock:
            self._owned.clear()

    def commit(self) -> None:
        """Run the writes of residuals and results that were deferred to the end of the step, in order."""
        with self._lock:
            self._idle.clear()
            self._committer = threading.get_ident()
        run_deferred(self.deferred)

    def end_step(self) -> None:
        """Mark the step as finished and its new state as stored, which unblocks threads that wait to read the state."""
        self._overwriting = False
        self._idle.set()
