"""Failure notes: a failing rank writes the cause to the group's store, so that its peers can report it."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from torch.distributed.distributed_c10d import Store

from ptcollect.engine.distributed.threads import in_thread

Silence = FutureTimeoutError  # the builtin TimeoutError only from Python 3.11 on


@dataclass(frozen=True)
class Note:
    """A failure report for the peers: the call's number since connecting, the failing rank's name, and the cause."""

    call: int
    who: str
    why: str


class Notes:
    """Reads and writes a private group's failure note in its store. Only the first failure is recorded."""

    def __init__(self, store: Store, patience: float) -> None:
        self._store = store
        self._patience = min(patience, _PATIENCE)

    def leave(self, note: Note) -> None:
        """Write `note` to the store, unless it already holds one. Call this before closing the connections."""
        text = json.dumps(asdict(note))
        with suppress(RuntimeError, Silence):
            ask_store(lambda: self._store.compare_set(_KEY, "", text), self._patience)

    def read(self, patience: float) -> Note | None:
        """Return the failure note, or None if there is none or the store does not answer within `patience` seconds."""
        with suppress(RuntimeError, Silence):
            return self.read_or_raise(patience)
        return None

    def read_or_raise(self, patience: float) -> Note | None:
        """Return the failure note, or None if there is none. Unlike `read`, this propagates store errors.

        Raises:
            RuntimeError: the store cannot be reached.
            Silence: the store did not answer within `patience` seconds.
        """
        text = ask_store(lambda: self._store.get(_KEY) if self._store.check([_KEY]) else None, patience)
        return None if text is None else Note(**json.loads(text))

    def expect(self, seconds: float) -> Note | None:
        """Poll up to `seconds` for a failure note, and return it or None. An unresponsive store can take longer."""
        end = time.monotonic() + seconds
        with suppress(RuntimeError, Silence):  # a store that is gone stays so, and torch prints 20 lines each time
            while (note := self.read_or_raise(self._patience)) is None and time.monotonic() < end:
                time.sleep(_POLL_SECONDS)
            return note
        return None


def ask_store(question: Callable[[], Any], patience: float) -> Any:
    """Run the store operation `question` on a separate thread, and wait up to `patience` seconds for its result.

    The store's own timeout is unsuitable. Its host may have failed, it may answer only after several seconds, and its
    connection is busy while another thread of this process waits for a key.
    """
    return in_thread(question, "ptcollect store").result(patience)


_KEY = "failure"
_PATIENCE = 10.0  # seconds; only reached if the store is unresponsive
_POLL_SECONDS = 0.02
