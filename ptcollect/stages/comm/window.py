"""The window: how many bytes of a call's buckets are in flight at a time.

It decides the order of requests, so it follows only from values that are the same on all ranks. A bucket counts with
its uncompressed size, which bounds the working copy and the packets that it holds while it waits. A single leaf, or
a piece of one, counts as a quarter of the window at most.
"""

from __future__ import annotations

LONG_ROUND_TRIP = 0.01
"""The round-trip time in seconds from which a link counts as long."""

MIN_WINDOW = 32 << 20
"""Enough to encode one bucket while another is sent. More would only cost memory and cache hits on a short link."""
MAX_WINDOW = 512 << 20

UNKNOWN_SIZE = 8 << 20
"""The size in bytes assumed for a coroutine whose fork gives no sizes: that of a default bucket."""
MIN_SIZE = 512 << 10
"""The minimum size in bytes counted for a coroutine, which bounds the number of open requests."""

_SHORT_ROUND_TRIP = 1e-4  # seconds
_RATE = 1.25e9  # bytes per second: 10 Gbit/s


def choose_window(round_trip: float, ranks: int) -> int:
    """Return the window in bytes for `ranks` ranks whose longest link has this round-trip time in seconds.

    It is the bandwidth-delay product times the number of ranks, because a ring sends one rank's share of a bucket at a
    time. Short round trips are not measured reliably, and all count alike.
    """
    seconds = round_trip if round_trip >= LONG_ROUND_TRIP else _SHORT_ROUND_TRIP
    return int(min(max(ranks * seconds * _RATE, MIN_WINDOW), MAX_WINDOW))
