"""`Gate`: a store-based barrier before each local SGD synchronization, which a rank can leave to avoid a deadlock.

A rank that has skipped an optimizer step reaches the synchronization (the round) late. If its training loop enters a
collective first, the late rank and the ranks at the barrier wait for each other. The late rank's watcher thread then
reads that collective's group and sequence number from torch's flight recorder, and publishes them through `Notices`. A
waiting rank that belongs to the group and has not entered the collective has proof of a deadlock, so it leaves the
barrier and continues training. Leaving is atomic, and is impossible once the barrier has opened.

A barrier opens when all ranks are waiting at it, and a rank arrives only after its loop's collectives have finished. So
the program determines which ranks leave, and timing only affects how soon.

Rounds use one sequence of barriers, and collective user calls such as ``finish()`` use another. A rank that waits for a
round leaves its barrier if a peer waits in such a user call.

In a delayed round, a rank registers its arrival when it sends, and waits only when it applies the result. If that step
also exchanges buffers or optimizer state, the ranks wait at a barrier before that exchange.

Without a common store, no round is postponed. Without a flight recorder, a rank is assumed to have skipped a step if it
has started one more operation than the others and makes no progress. On gloo, the loop's own sends count as operations,
so a rank that is merely slow can then cause a postponement. After local steps on NCCL, a round waits until torch's
watchdog has seen the loop's collectives end: up to 1 s on torch 2.16, and 0.1 s up to 2.14.
"""

from __future__ import annotations

import functools
import json
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic, sleep
from typing import Any, NamedTuple

from torch.distributed.distributed_c10d import PrefixStore, Store

from ptcollect.engine.distributed.board import Board
from ptcollect.engine.distributed.communicator import Communicator
from ptcollect.engine.distributed.control import gather_counts
from ptcollect.engine.distributed.engine import _communicator_of, _list_communicators
from ptcollect.engine.distributed.notes import Silence, ask_store
from ptcollect.engine.distributed.process_groups import BareGloo, members_of
from ptcollect.engine.distributed.stalls import AtGate
from ptcollect.errors import PeerLostError
from ptcollect.foundation.options import Group
from ptcollect.foundation.profiling import span
from ptcollect.foundation.torch_internals import flight_recorder
from ptcollect.foundation.torch_internals.groups import reconnect_store
from ptcollect.foundation.value import fingerprint
from ptcollect.stages.comm.context import Axis

_ABANDONED, _ENDED = "abandoned", "ended"
_KEPT_NOTES = 16  # rounds
_LOOK_SECONDS = 0.25  # between two searches for an obstacle
_POLL_SECONDS = 0.0002, 0.05  # the shortest and the longest time between two reads of a barrier
_READS_PER_SECOND = 2000  # that all ranks together ask of the store in a long wait
_STORE_SECONDS = 5.0


def create_gate(
    group: Group | None, replica_groups: Sequence[Group], read_progress: Callable[[], Progress | None]
) -> Gate | None:
    """Create a `Gate` for the ranks of `group` and all ranks of their model replicas.

    All of these ranks must call this. Returns None if there is only one replica, or if the ranks share no store.
    """
    dims = members_of(group)
    if all(members.size == 1 for members in dims) or isinstance(dims[0], BareGloo):
        return None
    own_token = secrets.randbits(52)  # a control message holds float64
    tokens = [own_token]
    for each in (*replica_groups, group):
        tokens = sorted({token for row in gather_counts("attach", tokens, each) for token in row})
    store = dims[0].store if len(dims) == 1 and not replica_groups else members_of(None)[0].store
    store = PrefixStore(f"ptcollect/gate/{tokens[0]}", reconnect_store(store))
    place = Axis(tokens.index(own_token), len(tokens))
    return Gate(store, place, _communicator_of(group), _list_communicators, read_progress)


class _AbandonedError(Exception):
    """Raised while waiting at the barrier if a peer has failed or has disabled the barrier."""


class Gate:
    """A store-based barrier before each local SGD synchronization, which a rank leaves if waiting would deadlock.

    Args:
        store: holds the barrier's keys.
        place: this rank's index among the participating ranks, and their number.
        communicator: owns the gate, and performs the calls that follow.
        list_communicators: returns all communicators of this process.
        read_progress: returns the training loop's progress, or None once the object that uses the gate is gone.
    """

    def __init__(
        self,
        store: Store,
        place: Axis,
        communicator: Communicator,
        list_communicators: Callable[[], Sequence[Communicator]],
        read_progress: Callable[[], Progress | None],
    ) -> None:
        self._store, self._communicator, self._read_progress = store, communicator, read_progress
        self._rounds = StoreBarriers(PrefixStore("rounds", store), place)
        self._calls = StoreBarriers(PrefixStore("calls", store), place)
        self._notices = Notices(PrefixStore("notices", store), list_communicators)
        self._place = place
        self._boards = 0
        self._pause = place.size / _READS_PER_SECOND
        self._is_waiting = self._has_left = self._is_abandoned = False
        self.announce_end: Callable[[], None] = partial(_set_flag, store, _ENDED)
        """Tells the peers that this rank's run has ended before the next round. It outlives the gate."""
        communicator.watchdog.add_watcher(self)

    def close(self) -> None:
        """Unregister the gate from the communicator's watchdog."""
        self._communicator.watchdog.remove_watcher(self)

    def abandon(self) -> None:
        """Disable the barrier permanently on all ranks after a failure. Later pipeline calls report that failure."""
        if not self._is_abandoned:
            self._is_abandoned = True
            _set_flag(self._store, _ABANDONED)

    def look(self) -> None:
        """Publish where this rank is blocked, if it is. The communicator's watchdog thread calls this periodically."""
        if (progress := self._read_progress()) is None:
            self.close()
        elif not self._is_abandoned:
            progress = progress._replace(is_behind=progress.is_behind and not self._is_waiting)
            with suppress(RuntimeError):
                self._notices.publish(self._rounds.arrivals, progress)

    # Rounds.

    def meet_for_round(self) -> Obstacle | None:
        """Wait for all ranks at the barrier before the next local SGD synchronization.

        If a peer is blocked in another operation, leave the barrier and return that operation as an `Obstacle`.
        """
        return self._run(partial(self._meet, self._rounds))

    def share_note(self, note: Any) -> Callable[[], list[Any]] | None:
        """Leave `note` for the peers before `meet_for_round`; return None if the barrier is disabled.

        Once the ranks have met, the returned function lists each rank's note, with None for one that has left none.
        """
        number, line = self._rounds.arrivals, json.dumps([self._place.rank, note]) + "\n"
        if self._is_abandoned:
            return None
        try:
            self._store.append(f"notes/{number}", line)  # type: ignore[attr-defined]  # missing from torch's stub
            if number >= _KEPT_NOTES and self._place.rank == 0:
                self._store.delete_key(f"notes/{number - _KEPT_NOTES}")
        except RuntimeError:  # a round needs no store
            self.abandon()
        return partial(self._read_notes, number)

    def _read_notes(self, number: int) -> list[Any]:
        lines = [] if self._is_abandoned else self._store.get(f"notes/{number}").splitlines()
        notes = dict(map(json.loads, lines))
        return [notes.get(rank) for rank in range(self._place.size)]

    def commit_to_round(self) -> int:
        """Register this rank at the barrier of the next local SGD round, and return the round's number.

        The rank cannot withdraw afterwards. This waits for pending device collectives, but not for the peers to arrive.
        """
        number = self._rounds.arrivals
        self._run(self._commit)
        return number

    def wait_for_round(self, number: int) -> Obstacle | None:
        """Wait until all ranks have called `commit_to_round` for local SGD round `number`.

        If a peer is blocked in another operation, stop waiting and return that operation as an `Obstacle`. This rank
        must have called `commit_to_round` already.
        """
        return self._run(partial(self._wait_until, partial(self._rounds.is_open, number), self._rounds, number))

    def _commit(self) -> None:
        # What this rank sends is queued behind the collectives on its device, so it has not arrived before those end.
        self._wait_until(lambda: not self._notices.has_pending(includes_host=False), None, self._rounds.arrivals)
        self._rounds.arrive()

    # Calls.

    def open_board(self) -> Board:
        """Return the next board. The ranks get the same one if they have called this equally often."""
        self._boards += 1
        return Board(PrefixStore(f"boards/{self._boards}", self._store), self._communicator.widest_dim.timeout)

    def meet_for_call(self, value: int, *, is_urgent: bool) -> int:
        """Wait at the barrier before a user's call such as ``finish()``, and return the maximum `value` over all ranks.

        If a peer does something else, this returns `value`, and the call that follows reports the mismatch.
        """
        number, largest = self._calls.arrivals, value

        def meet() -> None:
            nonlocal largest
            raise_value(self._store, f"largest/{number}", value)
            if is_urgent:
                self._store.set(f"urgent/{number}", "")
            if self._meet(self._calls) is None:
                largest = int(self._store.get(f"largest/{number}"))

        self._run(meet)
        return largest

    # Waiting.

    def _run(self, wait: Callable[[], Obstacle | None]) -> Obstacle | None:
        if self._is_abandoned:
            return None
        self._notices.threads.add(threading.get_ident())
        obstacle = None
        try:
            with self._report_wait():
                obstacle = wait()
        except PeerLostError:
            self.abandon()
            raise
        except (_AbandonedError, RuntimeError):  # the latter is the store's, and a call needs no store
            self.abandon()
        self._has_left = obstacle is not None
        return obstacle

    @contextmanager
    def _report_wait(self) -> Iterator[None]:
        stalls, meeting = self._communicator.stalls, AtGate(self._communicator.widest_dim)
        stalls.waits += 1
        self._is_waiting, stalls.meeting = True, meeting
        try:
            with span("wait for {}", meeting):
                yield
        finally:
            self._is_waiting, stalls.meeting = False, None

    def _meet(self, barriers: StoreBarriers) -> Obstacle | None:
        number, round_number = barriers.arrivals, self._rounds.arrivals
        obstacle = self._wait_until(lambda: not self._notices.has_pending(includes_host=True), barriers, round_number)
        if obstacle is not None or barriers.arrive():
            return obstacle
        try:
            obstacle = self._wait_until(partial(barriers.is_open, number), barriers, round_number)
        except (KeyboardInterrupt, SystemExit):
            barriers.leave()
            raise
        return obstacle if obstacle is not None and barriers.leave() else None

    def _wait_until(self, is_done: Callable[[], bool], at: StoreBarriers | None, round_number: int) -> Obstacle | None:
        """Poll until `is_done` returns True.

        If a barrier `at` is given and a peer is blocked in another operation, return that operation early, as an
        `Obstacle`.
        """
        began, failures = monotonic(), 0
        next_look = began if self._has_left else began + _LOOK_SECONDS
        while not is_done():
            seconds = monotonic() - began
            if monotonic() >= next_look:
                if at is not None and (obstacle := self._find_obstacle(at, round_number)) is not None:
                    return None if is_done() else obstacle
                # A peer announces its end only after it has closed its connections.
                failures = failures + 1 if self._communicator.groups.has_lost_peer() else 0
                if failures > 2 or self._store.check([_ABANDONED]):
                    raise _AbandonedError
                self._communicator.check_timeout(seconds)
                next_look = monotonic() + max(_LOOK_SECONDS, 10 * min(self._pause, seconds / 20))
            sleep(min(_POLL_SECONDS[0] + seconds / 20, max(_POLL_SECONDS[1], self._pause)))
        return None

    def _find_obstacle(self, at: StoreBarriers, round_number: int) -> Obstacle | None:
        if self._store.check([_ENDED]):
            return Obstacle("the end of its run", is_call=True)
        if at is self._calls:  # a call cannot be postponed, so it waits for a peer that may only be slow
            return self._notices.find_obstacle(round_number, None)
        gates = [each for each in self._communicator.watchdog.watchers if isinstance(each, Gate)]
        for gate in gates:
            if gate._calls.has_waiters():
                is_urgent = gate._store.check([f"urgent/{gate._calls.arrivals}"])
                return Obstacle("finish(), averaged() or state_dict()", is_call=True, is_urgent=is_urgent)
        # The loop can reach a later handle's round without this handle's round, so the later handle has priority.
        if any(gate._rounds.has_waiters() for gate in gates[gates.index(self) + 1 :]):
            return Obstacle("the round of another handle")
        return self._notices.find_obstacle(round_number, self._read_progress())


def _set_flag(store: Store, key: str) -> None:
    with suppress(RuntimeError, Silence):
        ask_store(partial(store.set, key, ""), _STORE_SECONDS)


# `Notices`: a blocked rank publishes where it is blocked, so that ranks waiting at a `Gate` can detect a deadlock.
#
# A notice names the barrier that its writer has not reached, and something that the writer has entered first:
#
# * A collective or a call of ptcollect, by its group and number. A member of that group that has not entered it has
# proof   of a deadlock. * A wait that torch does not record, such as ``recv`` or a barrier of another library. Only a
# rank that has dropped   gradients reports one, by its count of backward passes, after standing still for some seconds.
# A rank with the same   count takes it to be at the same point of the loop. This notice depends on timing. * Before
# torch 2.11, whose recorder is off, a rank that stands still also reports its count of operations on each group.   A
# member that is one operation behind takes it to wait in that collective. This notice depends on timing too.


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


# `StoreBarriers`: a sequence of barriers in a store, from which a rank can withdraw until all ranks have arrived.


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
