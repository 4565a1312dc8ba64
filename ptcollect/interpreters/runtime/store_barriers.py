"""`StoreBarriers`: a sequence of barriers in a store, from which a rank can withdraw until all ranks have arrived."""

from __future__ import annotations

from torch.distributed.distributed_c10d import Store

from ptcollect.stages.comm.context import Axis

_STAMP = 1 << 32  # the digits above this name the rank that has left last
_KEPT = 1024  # barriers whose keys stay in the store; a delayed round waits for one of the last few


class StoreBarriers:
    """A numbered sequence of non-blocking barriers in a store.

    Each barrier is a counter of arrivals, and opens when the count reaches the number of ranks.
    """

    def __init__(self, store: Store, place: Axis) -> None:
        self._store, self._place = store, place
        self.arrivals = 0
        """How many barriers this rank has arrived at, which is also the number of its next one."""

    def arrive(self) -> bool:
        """Register this rank at the next barrier, and return whether all ranks have now arrived."""
        number = self.arrivals
        is_open = self._store.add(str(number), 1) % _STAMP == self._place.size
        self.arrivals += 1
        if is_open and number >= _KEPT:
            self._store.delete_key(str(number - _KEPT))
        return is_open

    def is_open(self, number: int) -> bool:
        """Return whether all ranks have arrived at barrier `number`. This rank must have arrived already."""
        return int(self._store.get(str(number))) % _STAMP == self._place.size

    def has_waiters(self) -> bool:
        """Return whether a peer is at this rank's next barrier."""
        key = str(self.arrivals)
        return self._store.check([key]) and int(self._store.get(key)) % _STAMP > 0

    def leave(self) -> bool:
        """Withdraw from the last barrier unless all ranks have arrived at it, and return whether that succeeded."""
        key = str(self.arrivals - 1)
        while (count := int(value := self._store.get(key)) % _STAMP) < self._place.size:
            # compare_set returns only the current value, so the stamp tells whose write it is.
            stamped = str(count - 1 + (self._place.rank + 1) * _STAMP)
            if self._store.compare_set(key, value.decode(), stamped).decode() == stamped:
                self.arrivals -= 1
                return True
        return False


def raise_value(store: Store, key: str, value: int) -> None:
    """Set `key` to `value`, unless it holds a larger one."""
    expected = ""
    while int(current := store.compare_set(key, expected, str(value)).decode()) < value:
        expected = current
