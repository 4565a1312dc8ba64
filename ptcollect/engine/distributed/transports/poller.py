"""The two threads that serve all sockets of a process: one sends and one receives.

They start with the first channel and end with the last.
"""

from __future__ import annotations

import os
import selectors
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from time import monotonic
from typing import Protocol

from ptcollect.engine.distributed.connections import set_option
from ptcollect.engine.distributed.forks import call_in_forked_child

Job = Callable[[], None]


class Handler(Protocol):
    """The interface of a sender or receiver that registers sockets and callbacks with a `Poller` thread.

    If a callback raises, only its own handler is stopped. The thread's other handlers keep running.
    """

    def stop(self, error: Exception) -> None:
        """Stop watching all sockets, because a job has raised `error` or the deadline has passed."""


class Poller:
    """A thread that runs jobs, which must not block. Other threads may only call `submit` and `stop`."""

    def __init__(self, name: str, event: int) -> None:
        self.deadlines: dict[Handler, float] = {}
        """When to stop a handler, in `monotonic` time."""
        self.idle_seconds = 0.0
        """A clock that runs only while the thread waits for its sockets."""
        self._event, self._is_stopped = event, False
        self._jobs: deque[tuple[Handler, Job]] = deque()
        self._lock = threading.RLock()  # reentrant, because finalizers submit jobs
        with ExitStack() as descriptors:
            self._selector = descriptors.enter_context(selectors.DefaultSelector())
            self._wake_reader, self._wake_writer = map(descriptors.enter_context, socket.socketpair())
            self._wake_writer.setblocking(False)
            set_option(self._wake_writer, socket.IPPROTO_TCP, "TCP_NODELAY", 1)  # the pair is TCP on Windows
            self._selector.register(self._wake_reader, selectors.EVENT_READ)
            self.thread = threading.Thread(target=self._run, name=name, daemon=True)
            self.thread.start()
            self._descriptors = descriptors.pop_all()

    def submit(self, handler: Handler, job: Job) -> bool:
        """Queue `job`, and return whether it will run."""
        with self._lock:
            if self._is_stopped:
                return False
            self._jobs.append((handler, job))
            self._wake()
        return True

    def stop(self) -> None:
        """End the thread after the queued jobs."""
        with self._lock:
            self._is_stopped = True
            self._wake()

    def watch(self, stream: socket.socket, handler: Handler, job: Job) -> None:
        """Run `job` whenever `stream` is ready."""
        self._selector.register(stream, self._event, (handler, job))

    def unwatch(self, stream: socket.socket) -> None:
        """Undo `watch`, if it was called."""
        with suppress(KeyError, ValueError):  # the latter for a closed socket
            self._selector.unregister(stream)

    def abandon(self) -> None:
        """Close a forked child's copies of the descriptors. Unregistering a socket would affect the parent."""
        self._lock, self._is_stopped = threading.RLock(), True
        self._descriptors.close()

    def _wake(self) -> None:
        with suppress(BlockingIOError):  # earlier bytes will wake the thread
            self._wake_writer.send(b"\0")

    def _run(self) -> None:
        while not self._is_stopped:
            self._poll()
        with self._lock:
            self._descriptors.close()
        self._run_queue()

    def _poll(self) -> None:
        began = monotonic()
        try:
            ready = self._selector.select(min(self.deadlines.values()) - began if self.deadlines else None)
        except (OSError, ValueError) as error:  # Windows selects among at most 512 sockets
            for handler in {key.data[0] for key in self._selector.get_map().values() if key.data}:
                handler.stop(error)
            self._run_queue()
            return
        now = monotonic()
        self.idle_seconds += now - began
        for key, _ in ready:
            if key.data is None:
                self._wake_reader.recv(4096)
                self._run_queue()
            else:
                _run_job(*key.data)
        for handler in [handler for handler, deadline in self.deadlines.items() if deadline <= now]:
            handler.stop(TimeoutError())

    def _run_queue(self) -> None:
        while self._jobs:
            _run_job(*self._jobs.popleft())


def _run_job(handler: Handler, job: Job) -> None:
    try:
        job()
    except Exception as error:
        handler.stop(error)


class Pollers:
    """The sending and receiving threads of the process. With two threads, the kernel copies both ways in parallel."""

    _lock = threading.Lock()
    _current: Pollers | None = None

    def __init__(self) -> None:
        self._users, self._process = 0, os.getpid()
        self.sending = Poller("ptcollect send", selectors.EVENT_WRITE)
        try:
            self.receiving = Poller("ptcollect receive", selectors.EVENT_READ)
        except BaseException:
            self.sending.stop()
            self.sending.thread.join()
            raise

    @classmethod
    def acquire(cls) -> Pollers:
        """Return the running threads, or start them. Each call needs one `release`."""
        call_in_forked_child(cls._reset_after_fork)
        with cls._lock:
            cls._current = cls._current or cls()
            cls._current._users += 1
            return cls._current

    def release(self) -> None:
        """Stop the threads if this was their last user."""
        with self._lock:
            self._users -= 1
            if not self._users:
                Pollers._current = None
                self.sending.stop()
                self.receiving.stop()

    def wait_for_release(self, released: threading.Event, deadline: float) -> None:
        """Wait for the event `released`, then join the I/O threads if nothing uses them any more.

        Both waits end at `deadline`.
        """
        threads = self.sending.thread, self.receiving.thread
        if self._process != os.getpid() or threading.current_thread() in threads:  # a forked child, or a finalizer
            return
        if released.wait(max(0.0, deadline - monotonic())) and not self._users:
            for thread in threads:
                thread.join(max(0.0, deadline - monotonic()))

    @classmethod
    def _reset_after_fork(cls) -> None:
        if cls._current is not None:
            cls._current.sending.abandon()
            cls._current.receiving.abandon()
        cls._lock, cls._current = threading.Lock(), None
