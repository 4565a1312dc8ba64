"""Runs the calls on one group in program order, and decides which thread runs each.

NCCL needs one order of launches on all ranks, across all communicators. So a call on a stream-ordered backend is
*inline*: the thread that makes it, or that delivers its gradients, launches it. That costs no overlap, because waiting
on such a backend only orders streams. Other asynchronous calls run on the communication thread.
"""

from __future__ import annotations

import dataclasses
import threading
from collections import deque
from collections.abc import Generator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

import torch

from ptcollect.engine.call.arrivals import Arrivals, check_no_open_pass
from ptcollect.engine.call.caller import Outcome
from ptcollect.engine.call.metrics import Meter
from ptcollect.engine.call.nested_calls import explain_nested_call
from ptcollect.engine.distributed.streams import StreamFuture
from ptcollect.engine.distributed.threads import Worker
from ptcollect.errors import PipelineError
from ptcollect.foundation.state.layout import State

Steps: TypeAlias = Generator[None, None, Outcome]
"""A call. An inline one yields when it needs gradients that backward has not delivered; others never yield."""


@dataclass(eq=False)
class Job:
    """An asynchronous pipeline call in the queue, with its inputs and its future."""

    steps: Steps
    future: StreamFuture
    inline: bool
    tree: Any
    state: State | None
    arrivals: Arrivals | None


class CallQueue:
    """The ordered queue of the calls of one communicator."""

    def __init__(self) -> None:
        self.passes: list[Arrivals] = []
        """The backward passes of unfinished calls, in order."""
        self.runner: int | None = None
        """The thread that is inside a call."""
        self.worker = Worker("ptcollect")
        self._held: deque[Job] = deque()  # an unfinished inline call, and those behind it
        self._background: Future[Any] | None = None  # the last job of the communication thread
        self._running = threading.Lock()
        self._advancing = threading.RLock()

    def run(self, steps: Steps) -> Any:
        """Run a blocking call on this thread, after all earlier calls."""
        check_no_open_pass(self.passes)
        if self.runner == threading.get_ident():  # as for `consolidate`, which does not pass the dispatcher
            raise explain_nested_call("a collective function of ptcollect")
        self.advance()
        if self._background is not None:
            self._background.result()
        return self._resume(steps)

    def submit(self, job: Job) -> None:
        """Start `job` after all earlier calls."""
        for arrivals in list(self.passes):
            arrivals.interrupt()
        if job.arrivals is not None:
            self.passes.append(job.arrivals)
            job.arrivals.listener = self.advance
        self._held.append(job)
        self.advance()

    def advance(self) -> None:
        """Start or resume the queued pipeline calls in order, until one needs gradients that are not ready."""
        if not self._held:
            return
        with self._advancing:
            while self._held:
                job = self._held[0]
                if not job.inline:
                    self._background = self.worker.submit(partial(self._continue, self._held.popleft()))
                    continue
                if self.runner == threading.get_ident() or self._background_needs_backward():
                    return
                if self._background is not None:
                    self._background.result()
                if not self._continue(job):
                    return

    def _background_needs_backward(self) -> bool:
        held = [job.arrivals for job in list(self._held)]
        return any(each.open and not each.broke_off for each in list(self.passes) if each not in held)

    def _continue(self, job: Job) -> bool:
        """Run `job` as far as it can go, and return whether it has ended."""
        try:
            with job.future.enter_streams():
                result = self._resume(job.steps)
        except BaseException as error:
            self._retire(job)
            job.future.set_exception(error)
            return True
        if result is not None:
            self._retire(job)
            job.future.set_result(result)
        return result is not None

    def _retire(self, job: Job) -> None:
        if job.inline:
            self._held.popleft()
        if job.arrivals is not None:
            self.passes.remove(job.arrivals)
        with suppress(RuntimeError):  # the device has failed, which its next use reports; the future must complete
            job.future.record_end(job.tree if job.arrivals is None else job.arrivals.delivered, job.state)

    def _resume(self, steps: Steps) -> Any:
        """Resume the generator `steps` of a pipeline call.

        Returns the call's result, or None if it pauses to await gradients.
        """
        with self._running, torch.no_grad():
            self.runner = threading.get_ident()
            try:
                return next(steps)
            except StopIteration as end:
                return end.value
            finally:
                self.runner = None


# `CallStatus`: the status of a communicator's current call, shared between its components and threads.


@dataclasses.dataclass
class CallStatus:
    """The status of a communicator's current call. Only the communicator modifies it."""

    number: int = 0
    """How many calls have begun, without local steps."""
    caller: str = ""
    """The adapter or function that made the call, for error messages."""
    meter: Meter | None = None
    is_vote: bool = False
    """Whether the call is a vote, which fails if the previous call has failed."""
    through_host: bool = False
    """Whether the call stays off stream-ordered backends."""
    end_reason: str = ""
    """Why no more calls are accepted; empty while they are."""

    def refuse_if_ended(self) -> None:
        """Raise a PipelineError if the communicator has ended."""
        if self.end_reason:
            raise PipelineError(f"this rank can no longer run pipelines on this group: {self.end_reason}")
