"""An all-gather through a store, for ranks that have no connections yet."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Rendezvous:
    """One rank's access to the store of its group.

    All entries of a topic share one key, so a gather takes one or two round trips however many ranks there are.
    """

    store: Any
    rank: int
    names: Sequence[str]
    """What messages call each rank."""
    patience: float
    """Seconds after the last arrival at which the missing ranks are given up."""
    has_ended: Callable[[], bool]

    def publish(self, topic: str, entry: Any) -> None:
        """Contribute `entry`, which JSON can hold, without waiting for the other ranks."""
        self.store.append(topic, json.dumps([self.rank, entry]) + "\n")

    def gather(self, topic: str, entry: Any) -> list[Any]:
        """Contribute `entry`, and return the entries of all ranks in rank order."""
        self.publish(topic, entry)
        present, since = 0, time.monotonic()
        while True:
            asked = time.monotonic()
            entries = dict(map(json.loads, self.store.get(topic).splitlines()))
            missing = [name for rank, name in enumerate(self.names) if rank not in entries]
            if not missing:
                return [entries[rank] for rank in range(len(self.names))]
            if len(entries) > present:
                present, since = len(entries), time.monotonic()
            if self.has_ended() or asked - since > self.patience:
                raise RuntimeError(f"{missing[0]} did not come")
            time.sleep(min(0.1, 0.002 + (time.monotonic() - since) / 10))  # a late rank finds the store at rest

    def measure_round_trip(self) -> float:
        """Return the seconds that the store takes to answer."""
        began = time.monotonic()
        self.store.check(["round trip"])
        return time.monotonic() - began
