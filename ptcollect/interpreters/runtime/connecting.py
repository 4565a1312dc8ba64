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
    """Return the transport of `connect`, unless `check`, which is called every `interval` seconds, raises first.

    The argument of `connect` returns True once the attempt is abandoned. A transport that comes after that is closed.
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
