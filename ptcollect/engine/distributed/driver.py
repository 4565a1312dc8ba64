"""`Driver`: runs the coroutine of a call, and waits for each transfer that it has started."""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Generator, Mapping
from concurrent.futures import Future
from typing import Any, Protocol

from ptcollect.engine.call.arrivals import Arrivals
from ptcollect.engine.call.order import Order
from ptcollect.engine.call.scheduler import Task, drive
from ptcollect.engine.distributed.call_queue import CallQueue, CallStatus
from ptcollect.engine.distributed.private_group import PrivateGroup
from ptcollect.engine.distributed.stalls import StallWatcher
from ptcollect.engine.distributed.threads import Worker
from ptcollect.engine.distributed.transfers import FromBackward, Transfer
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.profiling import span
from ptcollect.foundation.torch_internals import profiling
from ptcollect.stages.comm.requests import Request


class Driver:
    """Runs the coroutine of a pipeline call, and waits for the transfers that it starts.

    The transfer being waited for is reported to the stall watcher `stalls`.
    """

    def __init__(self, stalls: StallWatcher) -> None:
        self._stalls = stalls
        self.in_flight: set[Transfer] = set()
        self._waiter = Worker("ptcollect wait")
        self._waiting: tuple[Transfer, Future[None]] | None = None

    def run(
        self,
        program: Coroutine[Any, Any, Any],
        post: Callable[[Request[Any], Task], Transfer | FromBackward],
        order: Order,
        arrivals: Arrivals | None,
        *,
        inline: bool = False,
    ) -> Generator[None, None, Any]:
        """Run the coroutine `program`, starting each of its communication requests with `post` and waiting for it.

        An `inline` call runs on the backward thread, so it yields instead of blocking on gradients that are not ready.
        """
        steps: Any = drive(program, post, order)
        waited: bool | None = None
        is_open = order is Order.BY_TAG
        try:
            while True:
                # Read before the scheduler chooses: the last gradients may arrive just after it has looked for them.
                is_open = is_open and arrivals is not None and arrivals.open
                posted = steps.send(waited)
                if inline and arrivals is not None and isinstance(posted, FromBackward):
                    while not (arrivals.there(posted.request.paths) or arrivals.broke_off):
                        yield
                if is_open and arrivals is not None and isinstance(posted, Transfer):
                    waited = self._wait_during_backward(posted, arrivals)
                else:
                    waited = self.wait(posted)
                del posted  # it holds what was sent
        except StopIteration as end:
            return end.value
        finally:
            steps.close()

    def wait(self, posted: Transfer | FromBackward) -> bool:
        """Block until `posted` has ended, and return True."""
        self._stalls.waits += 1
        self._stalls.awaited = posted
        try:
            if self._waiting is not None and self._waiting[0] is posted:
                self._waiting[1].result()
                self._waiting = None
            elif profiling():
                with span("{}", posted):
                    posted.wait()
            else:  # even an empty span would take as long as a wait for a stream
                posted.wait()
        finally:
            self._stalls.awaited = None
        if isinstance(posted, Transfer):
            self.in_flight.discard(posted)
        return True

    def _wait_during_backward(self, posted: Transfer, arrivals: Arrivals) -> bool:
        """Wait for `posted` on a helper thread. Return False early if backward delivers gradients that can be sent."""
        if self._waiting is None or self._waiting[0] is not posted:
            if posted.is_done():
                return self.wait(posted)
            job = self._waiter.submit(posted.wait)
            job.add_done_callback(arrivals.wake)
            self._waiting = (posted, job)
        return arrivals.wait_for_job_or_arrival(self._waiting[1]) and self.wait(posted)

    def forget_transfers(self) -> None:
        """Drop the ``Work`` handles of all transfers in flight, so that their process group can be freed.

        Otherwise a traceback could keep the handles alive, and with them the group.
        """
        for posted in list(self.in_flight):  # a copy, because the communication thread may still be running
            posted.forget()
        self.in_flight.clear()

    def stop(self, seconds: float) -> None:
        """Stop the helper thread that awaits transfers during backward, and wait up to `seconds` for it."""
        self._waiter.stop(seconds)
        self._waiting = None


# `Watchdog`: a background thread that detects peer failures, failed backward passes and stalls while a call blocks.


_WATCH_SECONDS = 1.0


class Watcher(Protocol):
    """An object whose `look` method the watchdog thread calls about once a second, until the communicator ends."""

    def look(self) -> None: ...


class Watchdog:
    """A thread that checks the calls in `queue` and the connected `groups` for failures and stalls about once a second.

    It runs from `start` until `stop`.
    """

    def __init__(
        self, status: CallStatus, queue: CallQueue, groups: Mapping[AxisName, PrivateGroup], stalls: StallWatcher
    ) -> None:
        self._status, self._queue, self._groups, self.stalls = status, queue, groups, stalls
        self.watchers: list[Watcher] = []
        self.stopped = threading.Event()
        self._thread = Worker("ptcollect watch")
        self._has_started = False

    def start(self) -> None:
        """Start the thread, unless it is running."""
        if not self._has_started:
            self._has_started = True
            self._thread.submit(self._watch)

    def stop(self, seconds: float) -> None:
        """End the thread, and wait up to `seconds` for it."""
        self.stopped.set()
        self._thread.stop(seconds)
        self.watchers = []  # they refer to the communicator

    def add_watcher(self, watcher: Watcher) -> None:
        """Register `watcher` to be polled, and start the thread if necessary."""
        self.watchers = [*self.watchers, watcher]
        self.start()

    def remove_watcher(self, watcher: Watcher) -> None:
        """Undo `add_watcher`."""
        self.watchers = [each for each in self.watchers if each is not watcher]

    def _watch(self) -> None:
        while not self.stopped.wait(_WATCH_SECONDS):
            self._inspect_call()

    def _inspect_call(self) -> None:
        """Look for a peer's failure, a broken backward pass, and a long wait."""
        for group in list(self._groups.values()):
            group.abort_if_peer_failed()
        for arrivals in list(self._queue.passes):
            arrivals.abort_if_broken()
        for watcher in self.watchers:
            watcher.look()
        if any(arrivals.open for arrivals in list(self._queue.passes)):
            self.stalls.look(self._status.number, "backward")
        else:
            self.stalls.look(self._status.number, "between calls" if self._queue.runner is None else "communicating")
