"""Backward passes for a wrapped DDP hook, whose wrapper may block on one bucket before DDP delivers the next.

A pipeline call on the whole pytree would deadlock with such a wrapper, so that call starts only at the second bucket.
If the wrapper waits before then, each wait runs the pipeline on the buckets delivered since the previous wait. All
these calls begin from the same state, and their states are merged by leaf.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.futures import Future

from ptcollect.adapters.ddp.backward_pass import BackwardPass
from ptcollect.engine.call.arrivals import UNSEEN_WAIT, Arrivals, is_any_open
from ptcollect.engine.call.usage import Usage
from ptcollect.engine.call.void_steps import choose_fill
from ptcollect.engine.distributed.engine import list_passes, start_in_backward
from ptcollect.engine.distributed.process_groups import members_of
from ptcollect.engine.distributed.streams import StreamFuture
from ptcollect.errors import PipelineError, TreeMismatchError
from ptcollect.foundation.leaves.gradients import run_deferred
from ptcollect.foundation.state.layout import State, merge_partition_states


class WaitedBucket(BackwardPass):
    """Runs the pipeline on a single DDP bucket, when other code wraps the hook and may block on its future.

    This is used for pipelines that need no parameter names. It supports any way of waiting for the future.
    """

    def _end_queued_call(self, job: StreamFuture) -> None:
        # Like a future of NCCL, it completes in the side stream, so backward waits only if the wrapper does.
        with job.enter_streams() if self._future_devices else nullcontext():
            self._end(job)


class WaitedPass(BackwardPass):
    """A `BackwardPass` over all gradients that lets a hook's wrapper call ``wait()`` on each bucket's future."""

    _parts: list[tuple[frozenset[str], Usage, State]] | None = None
    """Once a wait has been served: the leaves of each call, which of them were used, and its state."""
    _ahead: Sequence[Arrivals] = ()
    """The passes of other hooks that its call on the whole tree is queued behind."""
    _is_void = False
    _timer: threading.Timer | None = None

    def _make_future(self, devices: list[Any]) -> Future[Tensor]:
        self._thread = threading.get_ident()
        return _WaitableFuture(self, devices)

    def _advance(self) -> None:
        self._stop_timer()
        if self._started:
            return
        if self._parts is None and (len(self._waiting) > 1 or not self.arrivals.open):
            self._ahead = list_passes(self.binding.group)
            super()._advance()
        elif not self.arrivals.open:
            self._run_part()
        else:  # no pipeline call is running, so only this timer can end an undetected wait
            seconds = max(each.timeout for each in members_of(self.binding.group)).total_seconds()
            error = PipelineError(
                f"{self.hook!r}: DDP delivered no further gradient bucket within {seconds:g} s; {UNSEEN_WAIT}"
            )
            self._timer = threading.Timer(seconds, self._fail, [error])
            self._timer.daemon = True
            self._timer.start()

    def _end_queued_call(self, job: StreamFuture) -> None:
        self._end(job)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def serve_wait(self) -> None:
        """Reduce the buckets delivered so far if the backward thread waits on a future, to avoid a deadlock."""
        if threading.get_ident() != self._thread:
            return
        self._stop_timer()
        try:
            self._refuse_wait()
        except PipelineError as error:
            self.arrivals.abort(error)
            super()._advance()  # the call propagates the error to the other ranks
            raise
        if not self._started:
            self._run_part()

    def _refuse_wait(self) -> None:
        """Raise if waiting for a bucket would deadlock, because its result needs backward to continue."""
        if self.arrivals.open and not self.hook.pipeline.leafwise:
            reason = "a stage needs the gradients of all buckets"
        elif self.arrivals.open and self._started:
            reason = "the first bucket was not waited for, so all buckets are sent in one call"
        elif is_any_open(self._ahead if self._started else list_passes(self.binding.group)):
            reason = "another module's pipeline call on the same process group is waiting for backward to continue"
        else:
            return
        raise PipelineError(
            f"{self.hook!r}: cannot wait for a bucket, because {reason}; return future.then(callback) from your hook "
            "without waiting"
        )

    def _run_part(self) -> None:
        try:
            if self._parts is None:
                self._parts, (self._state, self._options) = [], self._prepare_call()
            paths = frozenset(self.buckets).difference(*(paths for paths, _, _ in self._parts))
            if self.arrivals.failure is not None or (paths and not self._is_void):
                self._parts.append((paths, *self._reduce(paths)))
            if self._is_void:
                self._fill_buckets()
        except TreeMismatchError as error:
            self._fail(
                TreeMismatchError(
                    f"{error}. This rank's DDP hook calls wait() on each bucket's future; either all ranks or none "
                    "must do so"
                )
            )
        except BaseException as error:  # DDP waits for the futures, so they must complete after any error
            self._fail(self.arrivals.failure or error)
        else:
            if self.arrivals.open:
                self._complete_futures()
            else:
                self._end_parts()

    def _reduce(self, paths: frozenset[str]) -> tuple[Usage, State]:
        hook, skipped = self.hook, self.hook._meter.skipped
        arrivals = self.arrivals.select(paths)
        # Only the consistency check can tell a rank that waits from one that does not.
        options = self._options | {"check": "every_step"}
        caller = self.caller._replace(probe=None) if self._parts else self.caller  # one part compares the replicas
        outcome = start_in_backward(hook.pipeline, arrivals, self._state, options, caller).result()
        run_deferred(outcome.writes)
        self._write(outcome.tree, arrivals.usage.paths)
        self._is_void = hook._meter.skipped > skipped
        return arrivals.usage, outcome.state

    @torch.no_grad()
    def _fill_buckets(self) -> None:
        """Overwrite all delivered buckets with the value that marks a skipped step.

        This includes completed buckets, because DDP reads them only at the end of backward.
        """
        fill = choose_fill(self.hook.pipeline)
        for gradient in self.buckets.values():
            if not gradient.is_sparse:
                gradient.fill_(fill)
            elif fill == 0:
                gradient.zero_()

    def _end_parts(self) -> None:
        paths, usages, states = zip(*self._parts or (), strict=True)
        state = (
            states[-1]
            if self._is_void
            else states[-1] | merge_partition_states(self._state, list(zip(paths, states, strict=True)))
        )
        used, sparse, _ = (frozenset[str]().union(*each) for each in zip(*usages, strict=True))
        if not self._is_void:
            self.arrivals.usage = Usage(used, sparse)
        self._started = True
        self._store(state)
        self._close()

    def _fail(self, error: BaseException) -> None:
        self._started, self._failure = True, error
        self._close()


class _WaitableFuture(Future[Any]):
    """A future that notifies its `WaitedPass` when `wait` is called on it, or on a future derived with `then`."""

    def __init__(self, backward_pass: WaitedPass, devices: list[Any]) -> None:
        super().__init__(devices=devices)
        self._pass, self._devices = weakref.ref(backward_pass), devices

    def wait(self) -> Any:
        if not self.done() and (backward_pass := self._pass()) is not None:
            backward_pass.serve_wait()
        return super().wait()

    def then(self, callback: Callable[[Future[Any]], Any]) -> Future[Any]:
        if self.done() or (backward_pass := self._pass()) is None:
            return super().then(callback)
        derived = _WaitableFuture(backward_pass, self._devices)

        def complete(source: Future[Any]) -> None:
            try:
                derived.set_result(callback(source))
            except Exception as error:  # DDP cannot read an exception that Python has put into a future
                backward_pass._failure = backward_pass._failure or error
                derived.set_result(source.value())

        self.add_done_callback(complete)
        return derived
