"""`Watchdog`: a background thread that detects peer failures, failed backward passes and stalls while a call blocks."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Protocol

from ptcollect.interpreters.runtime.call_queue import CallQueue
from ptcollect.interpreters.runtime.call_status import CallStatus
from ptcollect.interpreters.runtime.private_group import PrivateGroup
from ptcollect.interpreters.runtime.stalls import StallWatcher
from ptcollect.interpreters.runtime.threads import Worker

_WATCH_SECONDS = 1.0


class Watcher(Protocol):
    """An object whose `look` method the watchdog thread calls about once a second, until the communicator ends."""

    def look(self) -> None: ...


class Watchdog:
    """A thread that checks the calls in `queue` and the connected `groups` for failures and stalls about once a second.

    It runs from `start` until `stop`.
    """

    def __init__(
        self, status: CallStatus, queue: CallQueue, groups: Mapping[str | None, PrivateGroup], stalls: StallWatcher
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
