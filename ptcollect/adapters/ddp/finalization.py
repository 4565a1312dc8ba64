"""Support for DDP's manual finalization, in which only ``finalize_backward()`` waits for the buckets.

The communication hook's backward passes therefore end in that method.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

from ptcollect.adapters.ddp.backward_pass import BackwardPass
from ptcollect.errors import warn_caller
from ptcollect.foundation.torch_internals import when_backward_is_over
from ptcollect.foundation.torch_internals.methods import wrap_method

# By the id of their DDP module, whose wrapped method keeps them alive.
_open: WeakValueDictionary[int, _Finalization] = WeakValueDictionary()


def defer_to_finalization(ddp: Any, backward_pass: BackwardPass, end_pass: Callable[[BackwardPass], None]) -> None:
    """Make the next ``ddp.finalize_backward()`` call `end_pass` with `backward_pass`. Call this during backward."""
    if id(ddp) in _open:
        _open[id(ddp)].check_bypassed()
    finalization = _open.get(id(ddp)) or _Finalization(ddp)
    finalization.passes[backward_pass] = end_pass
    backward_pass.awaits_finalization = True


class _Finalization:
    """Wraps the next call of ``ddp.finalize_backward()`` to end the pending backward passes.

    There may be several: a hook without parameter names has one pass for each bucket.
    """

    def __init__(self, ddp: Any) -> None:
        self.passes: dict[BackwardPass, Callable[[BackwardPass], None]] = {}
        self._key = id(ddp)
        _open[self._key] = self
        self._unwrap = wrap_method(ddp, "finalize_backward", self._finalize)
        self._is_backward_over = False
        when_backward_is_over(self._note_end_of_backward)

    def _note_end_of_backward(self) -> None:
        self._is_backward_over = True

    def _finalize(self, method: Callable[[], None]) -> None:
        with next(iter(self.passes)).time_wait():
            for each in self.passes:
                each.run_postponed()  # a backward hook may finalize
            method()
        self._close()
        for each, end_pass in self.passes.items():
            end_pass(each)

    def _close(self) -> None:
        self._unwrap()
        del self._unwrap  # a cycle, which would keep the buckets until a garbage collection
        del _open[self._key]

    def check_bypassed(self) -> None:
        """Warn if the last ``finalize_backward()`` call bypassed this wrapper.

        If the pipeline failed in that backward pass, raise its error instead.
        """
        if self._is_backward_over:
            self._close()
            for each in self.passes:
                each.raise_failure()
            warn_caller(
                "ptcollect did not see the last call of DDP's finalize_backward, so a pipeline's errors come one step "
                "late, and discarded gradients stay in its state. Write ddp.finalize_backward() at each call, instead "
                "of keeping the bound method",
                RuntimeWarning,
            )
