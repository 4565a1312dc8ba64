"""Connects a transport on a separate thread, because a backend would keep waiting for peers that have failed."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from functools import partial
from time import monotonic
from typing import TypeVar

from ptcollect.engine.distributed.addresses import resolve_address
from ptcollect.engine.distributed.threads import in_thread
from ptcollect.engine.distributed.transports.transport import Transport

T = TypeVar("T", bound=Transport)

logger = logging.getLogger("ptcollect")

GLOO_ADVICE = "set GLOO_SOCKET_IFNAME on each host to a network interface on which the others can reach all ports"
_WARNING_SECONDS = 20.0


class GlooAttempt:
    """gloo's attempt to connect ranks that have all met in the store. Behind a firewall it lasts five timeouts."""

    def __init__(self) -> None:
        self._address: Mapping[str, str] | None = None
        self._began: float | None = None

    def begin(self, address: Mapping[str, str]) -> None:
        """Start the clock. `address` is the result of `choose_address`."""
        self._address, self._began = address, monotonic()

    def end(self) -> None:
        """Stop the clock."""
        self._began = None

    def describe_address(self) -> str:
        """Return a remark for a message that says where gloo listens; "" if it has not begun to."""
        return "" if self._address is None else f" (gloo listens on {resolve_address(self._address) or 'no address'})"

    def warn_if_slow(self) -> None:
        """Log one warning if the attempt has taken too long. The thread that waits for it calls this."""
        began = self._began
        if began is not None and monotonic() - began > _WARNING_SECONDS:
            self.end()
            logger.warning(
                "ptcollect has not connected %g s after all ranks met%s. A firewall or a missing route may block that "
                "address or a peer's; %s",
                _WARNING_SECONDS,
                self.describe_address(),
                GLOO_ADVICE,
            )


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
