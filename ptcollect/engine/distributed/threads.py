"""Runs functions on daemon threads, which cannot block the exit of the process."""

from __future__ import annotations

import os
import queue
import threading
import time
from collections.abc import Callable, Container
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TypeVar

T = TypeVar("T")


def in_thread(function: Callable[[], T], name: str) -> Future[T]:
    """Run `function` on a new daemon thread, and return a future of its result."""
    outcome: _JoiningFuture[T] = _JoiningFuture()
    outcome.thread = threading.Thread(target=fulfil, args=(outcome, function), name=name, daemon=True)
    outcome.thread.start()
    return outcome


def join_threads(names: Container[str], seconds: float) -> None:
    """Wait up to `seconds` in total for the threads with one of the `names` to end."""
    deadline = time.monotonic() + seconds
    for thread in threading.enumerate():
        if thread.name in names and thread.is_alive():  # one that is only starting cannot be joined
            thread.join(max(deadline - time.monotonic(), 0))


class _JoiningFuture(Future[T]):
    """A future whose `result` also joins the thread that computed it.

    On a busy machine, the thread could otherwise linger and keep a destroyed process group alive.
    """

    thread: threading.Thread

    def result(self, timeout: float | None = None) -> T:
        result = super().result(timeout)
        if self.thread is not threading.current_thread():  # a callback runs on it
            self.thread.join()
        return result


def fulfil(future: Future[T], function: Callable[[], T]) -> None:
    """Call `function`, and set its result or exception on `future`."""
    try:
        future.set_result(function())
    except BaseException as error:
        future.set_exception(error)


class Worker:
    """A persistent thread, started at first use, that runs submitted functions in order."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=_run_jobs, args=(self._jobs,), name=name, daemon=True)

    def submit(self, function: Callable[[], T]) -> Future[T]:
        """Queue `function`. Only one thread at a time may call this."""
        if self._thread.ident is None:
            self._thread.start()
        outcome: Future[T] = Future()
        self._jobs.put(partial(fulfil, outcome, function))
        return outcome

    def stop(self, seconds: float) -> None:
        """End the thread after its queue, and wait up to `seconds` for that."""
        self._jobs.put(None)
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(seconds)


def _run_jobs(jobs: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    while (job := jobs.get()) is not None:
        job()
        del job  # it holds tensors, and the next job may come late


def disable_preemption() -> None:
    """Keep this thread, and those that it starts, from preempting others when they wake up (Linux only).

    On a shared core gloo's I/O thread preempts the sender that holds its lock, and then spins for a whole time slice.
    """
    with suppress(AttributeError, OSError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
