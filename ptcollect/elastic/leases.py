"""Leases that postpone the next averaging round while a joining process downloads the current state.

Without the delay, the state would be out of date when the download finishes.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import dataclass

RENEW_SECONDS = 0.5
LEASE_SECONDS = 5.0


@dataclass
class _Lease:
    rounds: int
    """Round count of the state that the joiner fetches."""
    expires: float


class Leases:
    """Tracks the joining processes that are downloading this member's state.

    Their downloads can postpone the next averaging round by at most `limit` seconds in total.
    """

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self._rounds, self._deadline = -1, 0.0  # of the round that is due
        self._leases: dict[str, _Lease] = {}

    def grant(self, name: str, rounds: int, delay: float) -> None:
        """Grant the joining process `name` a lease, so that the next round waits for its state download.

        The lease is for the state after `rounds` rounds. It allows `delay` extra seconds for the download to start.
        """
        self._leases[name] = _Lease(rounds, time.monotonic() + LEASE_SECONDS + delay)

    def renew(self, name: str) -> None:
        """Extend the lease of `name`, if it has one."""
        if lease := self._leases.get(name):
            lease.expires = time.monotonic() + LEASE_SECONDS

    def release(self, names: Collection[str]) -> None:
        """End the leases of `names`."""
        self._leases = {name: lease for name, lease in self._leases.items() if name not in names}

    def list_awaited(self, rounds: int) -> list[str]:
        """Return the joining processes whose state downloads the next round must wait for.

        `rounds` is the number of rounds that the current state has completed.
        """
        now = time.monotonic()
        if rounds != self._rounds:
            self._rounds, self._deadline = rounds, now + self._limit
            self.release([name for name, lease in self._leases.items() if lease.rounds < rounds])
        awaited = [name for name, lease in self._leases.items() if lease.rounds == rounds and now < lease.expires]
        return awaited if now < self._deadline else []
