"""TCP connections over long links: how many to open, and how to keep them alive.

One connection halves its rate at each lost packet and needs many round trips to recover. Several share the loss.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
import time
from contextlib import suppress

from ptcollect.comm.window import LONG_ROUND_TRIP

VARIABLE = "PTCOLLECT_CONNECTIONS"
LONG_LINK_CONNECTIONS = 16
MAX_CONNECTIONS = 64

_TCP_INFO = struct.Struct("68xI")  # up to tcpi_rtt
_KEEPALIVE_PROBES = 120  # so that an idle connection survives an outage


def read_setting() -> int | None:
    """Return the number of connections per peer that the user has set, if any."""
    return parse_setting(os.environ.get(VARIABLE, ""))


def parse_setting(text: str) -> int | None:
    """Return the number of connections that a value of the variable stands for; None selects it by the link."""
    if not (text := text.strip()) or text.lower() == "auto":
        return None
    if not text.isdecimal() or not 1 <= int(text) <= MAX_CONNECTIONS:
        raise ValueError(f"{VARIABLE}: expected a number from 1 to {MAX_CONNECTIONS}, or auto, got {text!r}")
    return int(text)


def count_connections(round_trip: float, setting: int | None) -> int:
    """Return the number of connections for a link with this round-trip time in seconds."""
    return setting or (LONG_LINK_CONNECTIONS if round_trip >= LONG_ROUND_TRIP else 1)


def dial(host: str, port: int, timeout: float) -> tuple[socket.socket, float]:
    """Return a connection and its round-trip time in seconds."""
    began = time.monotonic()
    stream = socket.create_connection((host, port), timeout)
    round_trip = time.monotonic() - began
    if sys.platform == "linux":  # the kernel's figure leaves out name lookups and waits for the GIL
        with suppress(OSError, struct.error):
            (microseconds,) = _TCP_INFO.unpack(stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
            round_trip = microseconds / 1e6 or round_trip
    elif stream.getsockname()[0] == stream.getpeername()[0]:  # a busy host would look distant from itself
        round_trip = 0.0
    return stream, round_trip


def keep_alive(stream: socket.socket, seconds: float) -> None:
    """Have the kernel probe `stream` at this interval while it is idle, because NATs forget idle connections."""
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"):  # the second is macOS's name for the first
        if hasattr(socket, name):
            stream.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), max(1, int(seconds)))
    if hasattr(socket, "TCP_KEEPCNT"):
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _KEEPALIVE_PROBES)
