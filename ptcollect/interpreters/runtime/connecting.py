"""Connects a transport on a separate thread, because a backend would keep waiting for peers that have failed."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from typing import TypeVar

from ptcollect.interpreters.runtime.threads import in_thread
from ptcollect.interpreters.runtime.transports.transport import Transport

T = TypeVar("T", bound=Transport)


def await_transport(connect: Callable[[Callable[[], bool]], T], check: Callable[[], None], interval: float) -> T:
    """Run `connect` on a separate thread, and return the transport that it creates.

    While waiting, this calls `check` every `interval` seconds. If `check` raises, the attempt is abandoned, and a
    transport that connects later is closed. `connect` receives a function that returns whether the attempt was
    abandoned.
    """
    abandoned = threading.Event()
    connecting = in_thread(partial(connect, abandoned.is_set), "ptcollect connect")
    try:
        while not wait([connecting], interval).done:
            check()
    except BaseException:
        abandoned.set()
        connecting.add_done_callback(_close_transport)
        raise
    return connecting.result()


def _close_transport(connecting: Future[T]) -> None:
    if connecting.exception() is None:
        connecting.result().close()
