"""The window: how many bytes of a call's buckets are in flight at a time.

It decides the order of requests, so it follows only from values that are the same on all ranks.
"""

from __future__ import annotations

LONG_ROUND_TRIP = 0.01
"""Seconds from which a link counts as long."""
