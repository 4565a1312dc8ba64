"""Explains a long wait: what it is for, which ranks are missing, and which steps they are at.

A rank whose status has not changed for a while writes it to the store, once. A rank that has waited for long
reads the statuses of its peers. While calls and steps advance, the store is not used.

Source: Horovod's stall inspector, which asks a coordinator instead.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, Literal, NamedTuple, TypeAlias

from torch.distributed.distributed_c10d import Store

from ptcollect.engine.distributed.notes import Silence, ask_store
from ptcollect.engine.distributed.process_groups import Members
from ptcollect.engine.distributed.transfers import FromBackward, Transfer

logger = logging.getLogger("ptcollect")

LOG_SECONDS = 60.0
"""The length of a wait that is logged. It is logged again whenever its length has doubled."""
_STORE_SECONDS = 5.0
_MOST_NAMES = 8
_USUAL_CAUSES = (
    ". Unless a rank is only slow or has crashed, the usual causes are unequal numbers of batches, and a call under "
    "`if rank == 0`"
)

Phase: TypeAlias = Literal["between calls", "backward", "communicating"]


class Status(NamedTuple):
    """A rank's progress, as published for stall reports."""

    call: int
    """The number of calls that it has started on the group."""
    phase: Phase
    step: int | None
    """The number of its local steps, if it takes any."""


class Connecting(NamedTuple):
    """Describes, for stall reports, a wait for the private group of `members` to connect."""

    members: Members

    def __str__(self) -> str:
        return "the first connection"


class AtGate(NamedTuple):
    """Describes, for stall reports, a wait of `members` at the `Gate` barrier before their next call."""

    members: Members

    def __str__(self) -> str:
        return "the other ranks"


class StallWatcher:
    """Detects and logs long waits in the pipeline calls on the process groups `dims`.

    Another thread must call `look` about once a second.
    """

    def __init__(self, name: str, dims: Sequence[Members]) -> None:
        self._name = name
        # The stores of other groups are local to the process, or may outlive their hosts.
        self._dims = [members for members in dims if type(members) is Members]
        self._stores: dict[Members, Store] = {}
        self.awaited: Transfer | FromBackward | Connecting | None = None
        """Set by the thread that waits, which also counts its `waits`."""
        self.meeting: AtGate | None = None
        self.waits = 0
        self.count_steps: Callable[[], int | None] = lambda: None
        self._status, self._status_since = Status(0, "between calls", None), monotonic()
        self._is_published = True
        self._wait_id, self._wait_since, self._next_log = 0, 0.0, LOG_SECONDS

    @property
    def can_explain(self) -> bool:
        """Whether stalls can be diagnosed, which requires a store that is shared with other ranks."""
        return any(members.size > 1 for members in self._dims)

    def use_store(self, members: Members, store: Store) -> None:
        """Use `store` for the status reports of the ranks in `members`.

        It is the store of ptcollect's internal process group, which holds no stale entries.
        """
        if members in self._dims:
            self._stores[members], self._is_published = store, False

    def look(self, call: int, phase: Phase) -> None:
        """Publish this rank's status if it has not changed for a while, and log the current wait if it is long."""
        if self.meeting is not None:
            call, phase = call + (phase == "between calls"), "communicating"
        now, status = monotonic(), Status(call, phase, self.count_steps())
        if status != self._status:
            self._status, self._status_since, self._is_published = status, now, False
        if not self._is_published and now - self._status_since >= self._find_quiet_seconds():
            self._is_published = True
            self._publish_status()
        if self.waits != self._wait_id:
            self._wait_id, self._wait_since, self._next_log = self.waits, now, LOG_SECONDS
        elif now - self._wait_since >= self._next_log:
            self._next_log *= 2
            self._log_wait(now - self._wait_since)

    def _log_wait(self, seconds: float) -> None:
        if (awaited := self.meeting or self.awaited) is None or isinstance(awaited, FromBackward):
            return
        what, members = str(awaited).replace("agreement,", "the consistency check,"), awaited.members
        del awaited  # it keeps the private group alive, which a failure must be able to close
        text = f"ptcollect: {self._name} has waited {seconds:.0f} s for {what}"
        if reason := self._find_missing(members):
            lacks_cause = reason.startswith("missing") and "unequal numbers" not in reason
            logger.warning("%s; %s%s", text, reason, _USUAL_CAUSES if lacks_cause else "")
        else:
            logger.info("%s; no rank is known to be missing, so the link may be slow", text)

    def explain_failure(self, members: Members) -> str:
        """Return a likely cause of a failed wait for `members`, to be appended to the error; it may be empty."""
        if reason := self._find_missing(members):
            return f"; {reason}"
        if (step := self.count_steps()) is not None:
            return (
                f". This rank is at step {step}; this error also occurs if another rank stops after fewer optimizer "
                "steps"
            )
        return ""

    def _find_quiet_seconds(self) -> float:
        """Return how many seconds this rank may make no progress before it publishes its status.

        The delay is well below the time after which a waiting peer logs a stall or times out.
        """
        return min([LOG_SECONDS / 2, *(members.timeout.total_seconds() / 4 for members in self._dims)])

    def _publish_status(self) -> None:
        def publish() -> None:
            for members, store in list(self._stores.items()):
                store.set(f"status/{members.rank}", json.dumps(self._status))

        with suppress(RuntimeError, Silence):
            ask_store(publish, _STORE_SECONDS)

    def _find_missing(self, members: Members) -> str:
        """Describe the `members` that have not reached the current call; "" if all have, or if that is unknown."""
        own_status = self._status
        # Ranks that came at about the same time as this one need time to publish too.
        has_lasted = monotonic() - self._status_since >= 1.5 * self._find_quiet_seconds()
        if members not in self._stores or own_status.phase != "communicating" or not has_lasted:
            return ""
        keys = {f"status/{rank}": rank for rank in range(members.size) if rank != members.rank}
        try:
            found = ask_store(lambda: _read_entries(self._stores[members], list(keys)), _STORE_SECONDS)
        except (RuntimeError, Silence):
            return (
                "the group's store does not answer; the process that hosts it (rank 0 or the launcher) may have exited"
            )
        statuses = {members.named(rank): _parse_status(found.get(key)) for key, rank in keys.items()}
        return describe_missing(own_status, statuses)


def describe_missing(mine: Status, others: Mapping[str, Status | None]) -> str:
    """Return a message that lists the peers that have not reached this rank's current call, or "" if all have.

    `mine` is this rank's status, and `others` holds each peer's status by name.
    """
    missing = {name: place for name, status in others.items() if (place := _locate_rank(mine, status)) is not None}
    if not missing:
        return ""
    listed = ", ".join(f"{name}{place}" for name, place in list(missing.items())[:_MOST_NAMES])
    more = f" and {len(missing) - _MOST_NAMES} more" if len(missing) > _MOST_NAMES else ""
    text = f"missing: {listed}{more}"
    if mine.step is None:
        return text
    current = [status for name in missing if (status := others[name]) and status.call >= mine.call - 1]
    if any(status.step not in (None, mine.step) for status in current):
        return (
            f"{text}. This rank is at step {mine.step}, so the ranks have probably taken unequal numbers of optimizer "
            "steps; all must skip batches and stop training together"
        )
    return f"{text}. This rank is at step {mine.step}"


def _locate_rank(own_status: Status, peer_status: Status | None) -> str | None:
    """Describe where a missing peer was last seen. Return "" if that is unknown, and None if it is not missing."""
    if peer_status is None or peer_status.call < own_status.call - 1:
        return ""
    if peer_status.call >= own_status.call:
        return (
            " (in its backward pass)"
            if (peer_status.call, peer_status.phase) == (own_status.call, "backward")
            else None
        )
    if peer_status.phase != "between calls":
        return ""
    return " (idle since the previous call)" if peer_status.step is None else f" (last seen at step {peer_status.step})"


def _parse_status(text: bytes | None) -> Status | None:
    return None if text is None else Status(*json.loads(text))


def _read_entries(store: Any, keys: list[str]) -> dict[str, bytes]:
    """Return the values of the `keys` that exist. ``Store.check`` only tests all keys at once, so this bisects."""
    if store.check(keys):
        values = store.multi_get(keys) if store.has_extended_api() else map(store.get, keys)
        return dict(zip(keys, values, strict=True))
    half = len(keys) // 2
    return _read_entries(store, keys[:half]) | _read_entries(store, keys[half:]) if half else {}
