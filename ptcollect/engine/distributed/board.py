"""`Board`: entries in a store that each rank posts without waiting, and that a peer reads only if it needs them."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

from torch.distributed.distributed_c10d import Store

_PAUSE = 0.02  # seconds


class Board:
    """Holds one entry for each rank in `store`. By default, a reader waits for an entry until the `timeout`."""

    def __init__(self, store: Store, timeout: timedelta) -> None:
        self._store, self._timeout = store, timeout

    def post(self, rank: int, entry: Any) -> None:
        """Leave the `entry` of `rank`, which JSON can hold."""
        with suppress(RuntimeError):  # the store's host has ended, and training needs no store
            self._store.set(str(rank), json.dumps(entry))

    def read(self, rank: int, seconds: float | None = None) -> Any:
        """Return the entry of `rank`; None if it is not posted within so many `seconds`."""
        deadline = time.monotonic() + (self._timeout.total_seconds() if seconds is None else seconds)
        with suppress(RuntimeError):
            # The store's own wait would block its connection, which the gate's watcher shares.
            while not self._store.check([str(rank)]):
                if time.monotonic() >= deadline:
                    return None
                time.sleep(_PAUSE)
            return json.loads(self._store.get(str(rank)))
        return None
