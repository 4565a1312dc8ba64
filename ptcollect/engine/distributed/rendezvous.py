"""An all-gather through a store, for ranks that have no connections yet."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Rendezvous:
    """Gathers small entries from all ranks of a group through its store.

    Where the store can append, the entries of a topic share one key, so a gather takes one or two round trips however
    many ranks there are.
    """

    store: Any
    rank: int
    names: Sequence[str]
    """The name of each rank in error messages."""
    patience: float
    """Seconds after the last arrival at which the missing ranks are given up."""
    has_ended: Callable[[], bool]

    def publish(self, topic: str, entry: Any) -> None:
        """Contribute `entry`, which JSON can hold, without waiting for the other ranks."""
        line = json.dumps([self.rank, entry]) + "\n"
        if self.store.has_extended_api():
            self.store.append(topic, line)
        else:
            self.store.set(f"{topic}/{self.rank}", line)

    def gather(self, topic: str, entry: Any) -> list[Any]:
        """Contribute `entry`, and return the entries of all ranks in rank order."""
        self.publish(topic, entry)
        present, since = 0, time.monotonic()
        while True:
            asked = time.monotonic()
            entries = dict(map(json.loads, self._read_lines(topic)))
            missing = [name for rank, name in enumerate(self.names) if rank not in entries]
            if not missing:
                return [entries[rank] for rank in range(len(self.names))]
            if len(entries) > present:
                present, since = len(entries), time.monotonic()
            if self.has_ended() or asked - since > self.patience:
                raise RuntimeError(f"{missing[0]} did not join the rendezvous")
            _pause(since)

    def wait_for_all(self, topic: str) -> None:
        """Return when all ranks have called this. Unlike a `gather`, it reads only a counter."""
        present, since = self.store.add(topic, 1), time.monotonic()
        while present < len(self.names):
            if self.has_ended() or time.monotonic() - since > self.patience:
                raise RuntimeError(f"{len(self.names) - present} of the ranks did not join the rendezvous")
            _pause(since)
            if (count := self.store.add(topic, 0)) > present:
                present, since = count, time.monotonic()

    def _read_lines(self, topic: str) -> list[bytes]:
        if self.store.has_extended_api():
            return list(self.store.get(topic).splitlines())
        keys = [f"{topic}/{rank}" for rank in range(len(self.names))]
        return [self.store.get(key) for key in keys if self.store.check([key])]

    def measure_round_trip(self) -> float:
        """Return the seconds that the store takes to answer."""
        began = time.monotonic()
        self.store.check(["round trip"])
        return time.monotonic() - began


def _pause(since: float) -> None:
    time.sleep(min(0.1, 0.002 + (time.monotonic() - since) / 10))  # back off, so that the store is idle for late ranks
