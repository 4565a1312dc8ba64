"""`PassCounter`: counts backward passes during local steps, and detects passes whose gradients were discarded."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from torch import Tensor

from ptcollect.adapters.watch.samples import choose_witnesses
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.gradients import on_gradient
from ptcollect.foundation.torch_internals import graph_task, is_held_by_torch, tensor_version
from ptcollect.interpreters.runtime.notices import Progress
from ptcollect.interpreters.step.meter import can_watch_loop

_WITNESSES = 2  # parameters whose gradients are watched
_CANDIDATES = 8  # of which the smallest are taken, because their gradients are kept until the step


class PassCounter:
    """Counts backward passes through gradient hooks on a few parameters.

    It calls `on_drop` in a pass if the previous pass's gradients were cleared without an optimizer step.
    """

    def __init__(self, on_drop: weakref.WeakMethod[Callable[[], None]]) -> None:
        self._on_drop = on_drop
        self._hooks: list[Any] = []
        self._task, self._passes, self._has_dropped = -1, 0, False
        self._is_stepping = False
        self.dropped = 0
        """The passes since the last step whose gradients have been cleared."""
        self._unused: dict[Tensor, tuple[Tensor, int]] = {}
        """Each witness with a gradient that no step has used: that gradient, and its version."""

    def watch(self, params: Iterable[Tensor]) -> None:
        """Register gradient hooks on a few of `params`, replacing the previous hooks."""
        self.stop()
        hook = partial(_report_gradient, weakref.ref(self))
        witnesses = sorted(choose_witnesses(params, _CANDIDATES), key=Tensor.numel)[:_WITNESSES]
        self._hooks = [on_gradient(param, hook) for param in witnesses]

    def stop(self) -> None:
        """Remove the gradient hooks."""
        self._unused = {}
        while self._hooks:
            self._hooks.pop().remove()

    def restart(self) -> None:
        """Reset the counts of backward passes to zero."""
        self._passes, self._has_dropped = 0, False
        self.end_step()

    def begin_step(self) -> None:
        """Record the start of an optimizer step."""
        self._is_stepping = True

    def end_step(self) -> None:
        """Record the end of an optimizer step."""
        self._unused, self.dropped, self._is_stepping = {}, 0, False

    def read_progress(self) -> Progress:
        """Return the number of backward passes, and whether this rank seems to have skipped a step. Thread-safe."""
        # Reading ``param.grad`` here would crash if the loop's thread is just freeing it.
        is_cleared = [not is_held_by_torch(grad) for grad, _ in list(self._unused.values())]
        is_behind = all(is_cleared) if is_cleared else self._has_dropped
        return Progress(self._passes, is_behind and not self._is_stepping)

    def _note_gradient(self, param: Tensor) -> None:
        if (grad := param.grad) is None:  # an optimizer that steps during backward has cleared it
            return
        task, version = graph_task(), tensor_version(local(grad))
        if task != self._task:
            self._task, self._passes = task, self._passes + 1
            earlier = self._unused.get(param)
            was_cleared = earlier is not None and (earlier[0] is not grad or version > earlier[1] + 1)
            if was_cleared and can_watch_loop():
                self._has_dropped, self.dropped = True, self.dropped + 1
                if (on_drop := self._on_drop()) is not None:
                    on_drop()
        self._unused[param] = grad, version


@eager
def _report_gradient(reference: weakref.ref[PassCounter], param: Tensor) -> None:
    if (counter := reference()) is not None:
        counter._note_gradient(param)
