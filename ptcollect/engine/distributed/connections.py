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
from typing import Any

from ptcollect.stages.comm.window import LONG_ROUND_TRIP

VARIABLE = "PTCOLLECT_CONNECTIONS"
LONG_LINK_CONNECTIONS = 16
MAX_CONNECTIONS = 64
NO_SIGNAL: int = getattr(socket, "MSG_NOSIGNAL", 0)
"""The flag for sends. Without it, a closed connection kills a program that has restored the default for SIGPIPE."""

_TCP_INFO = struct.Struct("68xI")  # up to tcpi_rtt
_KEEPALIVE_PROBES = 120  # so that an idle connection survives an outage
_SO_MAX_PACING_RATE = 47  # Linux's; the socket module lacks it
_MAX_PACING_RATE = 2**31 - 1  # bytes per second


def read_setting() -> int | None:
    """Return the number of connections per peer that the user has set, if any."""
    return parse_setting(os.environ.get(VARIABLE, ""))


def parse_setting(text: str) -> int | None:
    """Parse a value of ``PTCOLLECT_CONNECTIONS``. None means that the link's latency determines the number."""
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
    return stream, measure_round_trip(stream, began)


def start_dial(family: socket.AddressFamily, address: tuple[Any, ...]) -> socket.socket:
    """Return a non-blocking socket that becomes writable once it has connected to `address` or has failed to."""
    stream = socket.socket(family)
    try:
        stream.setblocking(False)
        with suppress(BlockingIOError):
            stream.connect(address)
    except BaseException:
        stream.close()
        raise
    return stream


def measure_round_trip(stream: socket.socket, began: float) -> float:
    """Return the round-trip time in seconds of a new connection that was dialed at this `monotonic` time."""
    round_trip = time.monotonic() - began
    if sys.platform == "linux":  # the kernel's figure leaves out name lookups and waits for the GIL
        with suppress(OSError, struct.error):
            (microseconds,) = _TCP_INFO.unpack(stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
            round_trip = microseconds / 1e6 or round_trip
    elif stream.getsockname()[0] == stream.getpeername()[0]:  # a busy host would look distant from itself
        round_trip = 0.0
    return round_trip


def keep_alive(stream: socket.socket, seconds: float) -> None:
    """Have the kernel probe `stream` at this interval while it is idle, because NATs forget idle connections."""
    set_option(stream, socket.SOL_SOCKET, "SO_KEEPALIVE", 1)
    for name in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"):  # the second is macOS's name for the first
        set_option(stream, socket.IPPROTO_TCP, name, max(1, int(seconds)))
    set_option(stream, socket.IPPROTO_TCP, "TCP_KEEPCNT", _KEEPALIVE_PROBES)


def enable_pacing(stream: socket.socket) -> None:
    """Have Linux spread the packets of `stream` over a round trip, as it does for any socket with a maximum rate.

    Otherwise all connections send a whole window at the start of a message, overflow the link's queue, and back off.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            stream.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, _MAX_PACING_RATE)


def set_option(stream: socket.socket, level: int, name: str, value: int) -> None:
    """Set a socket option, unless the system lacks it or a sandbox refuses it."""
    with suppress(AttributeError, OSError):
        stream.setsockopt(level, getattr(socket, name), value)


def close_stream(stream: socket.socket) -> None:
    """End a connection, even if a forked process has inherited the socket."""
    with suppress(OSError), stream:
        stream.shutdown(socket.SHUT_RDWR)
