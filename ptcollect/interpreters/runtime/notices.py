"""`Notices`: a blocked rank publishes where it is blocked, so that ranks waiting at a `Gate` can detect a deadlock.

A notice names the barrier that its writer has not reached, and something that the writer has entered first:

* A collective or a call of ptcollect, by its group and number. A member of that group that has not entered it has proof
  of a deadlock.
* A wait that torch does not record, such as ``recv`` or a barrier of another library. Only a rank that has dropped
  gradients reports one, by its count of backward passes, after standing still for some seconds. A rank with the same
  count takes it to be at the same point of the loop. This notice depends on timing.
* Before torch 2.11, whose recorder is off, a rank that stands still also reports its count of operations on each group.
  A member that is one operation behind takes it to wait in that collective. This notice depends on timing too.
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from torch.distributed.distributed_c10d import Store

from ptcollect.foundation.torch_internals import flight_recorder
from ptcollect.foundation.value import fingerprint
from ptcollect.interpreters.runtime.communicator import Communicator
from ptcollect.interpreters.runtime.store_barriers import raise_value

_STILL_LOOKS = 3  # without progress, before an unrecorded wait is reported


class Progress(NamedTuple):
    """The progress of a rank's training loop."""

    passes: int
    """The number of backward passes since the ranks last synchronized."""
    is_behind: bool
    """Whether the rank has discarded the gradients of such a pass, and has used or discarded its latest gradients."""


class Obstacle(NamedTuple):
    """The operation in which a peer is blocked, which prevents it from reaching the gate's barrier."""

    name: str
    is_call: bool = False
    """Whether a call that is made despite the obstacle fails at once instead of hanging."""
    is_urgent: bool = False
    """Whether the peer has been interrupted, and will not continue training."""
    is_proven: bool = True
    """False if the only evidence is a lack of progress, so the peer may just be slow."""


class Notices:
    """Publishes in `store` which operation this rank is blocked in, and reads the same about its peers."""

    def __init__(self, store: Store, list_communicators: Callable[[], Sequence[Communicator]]) -> None:
        self._store, self._list_communicators = store, list_communicators
        self._since = time.time_ns()
        self.threads = {threading.get_ident()}
        """The training loop's threads. Collectives of other threads, such as an asynchronous save, do not block it."""
        self._status: object = None
        self._looks = 0  # since the status has changed
        self._settled: object = None
        self._first_counts = flight_recorder.count_operations()  # they differ by rank after sends on gloo

    def has_pending(self, *, includes_host: bool) -> bool:
        """Return whether the training loop has an unfinished device collective.

        With `includes_host`, CPU collectives and ptcollect calls count too.
        """
        if includes_host and self._count_open_calls():
            return True
        if (counts := flight_recorder.count_operations()) == self._settled:
            return False
        if flight_recorder.read_activity() and self._list_pending(includes_host=includes_host):
            return True
        if includes_host:
            self._settled = counts
        return False

    def publish(self, barrier: int, progress: Progress) -> None:
        """Publish the operations that have blocked this rank since the last poll. A thread polls about every second."""
        activity, calls = flight_recorder.read_activity(), self._count_open_calls()
        unrecorded = self._count_unrecorded()
        status = barrier, progress, activity, calls, unrecorded
        self._looks = self._looks + 1 if status == self._status else 0
        self._status = status
        if self._looks == 1:
            collectives = {_name_group(each.group): each.number for each in self._list_pending()} if activity else {}
            for name, number in (collectives | calls).items():
                raise_value(self._store, f"{barrier}/{name}", number)
        if self._looks == _STILL_LOOKS and progress.is_behind:
            self._store.set(f"{barrier}/passes {progress.passes}", "")
        for name, count in unrecorded.items() if self._looks == _STILL_LOOKS else ():
            self._store.set(f"{barrier}/{_name_group(name)} count {count}", "")

    def find_obstacle(self, barrier: int, progress: Progress | None) -> Obstacle | None:
        """Return an operation, such as a collective, in which a peer is waiting for this rank; None if there is none.

        Such a peer cannot reach `barrier`, so waiting at the barrier would deadlock. If `progress` is None, only proven
        deadlocks are reported, and a peer that merely makes no progress is ignored.
        """
        for communicator in self._list_communicators():
            if any(self._read(barrier, name) > communicator.entered for name in communicator.names):
                return Obstacle("another call of ptcollect", is_call=True)
        counts = flight_recorder.count_operations()
        for name, count in counts.items():
            number = self._read(barrier, _name_group(name))
            if number and (number > count or number > _find_last_entered(self._since, *counts.items())[name]):
                return Obstacle(f"a collective on the process group {name!r}")
        if progress is not None and self._store.check([f"{barrier}/passes {progress.passes}"]):
            return Obstacle("a wait outside of torch's collectives", is_proven=False)
        for name, count in () if progress is None else self._count_unrecorded().items():
            if self._store.check([f"{barrier}/{_name_group(name)} count {count + 1}"]):
                return Obstacle(f"a collective on the process group {name!r}", is_proven=False)
        return None

    def _count_unrecorded(self) -> dict[str, int]:
        counts = flight_recorder.count_unrecorded_operations()
        return {name: count - self._first_counts.get(name, 0) for name, count in counts.items()}

    def _read(self, barrier: int, name: str) -> int:
        key = f"{barrier}/{name}"
        return int(self._store.get(key)) if self._store.check([key]) else 0

    def _list_pending(self, *, includes_host: bool = True) -> list[flight_recorder.Entry]:
        return flight_recorder.list_pending(self.threads, self._since, includes_host=includes_host)

    def _count_open_calls(self) -> dict[str, int]:
        busy = [each for each in self._list_communicators() if each.entered > each.ended]
        return {name: each.entered for each in busy for name in each.names}


def _name_group(name: str) -> str:
    """Return a unique store key for a process group. Groups from one split can share a name, so it adds the members."""
    return f"group {name} {fingerprint(str(flight_recorder.list_members(name))).hex()}"


@functools.lru_cache(maxsize=1)
def _find_last_entered(*_version: object) -> dict[str, int]:
    return flight_recorder.find_last_entered()
