"""Word that a failing rank leaves for its peers, in the store where the group met."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from torch.distributed.distributed_c10d import Store

from ptcollect.interpreters.runtime.threads import in_thread

Silence = FutureTimeoutError  # the builtin TimeoutError only from Python 3.11 on


@dataclass(frozen=True)
class Note:
    """What a failing rank tells its peers."""

    call: int
    who: str
    why: str


class Notes:
    """The one note that a private group has room for."""

    def __init__(self, store: Store, patience: float) -> None:
        self._store = store
        self._patience = min(patience, _PATIENCE)

    def leave(self, note: Note) -> None:
        """Leave word before the connections close; the first note stays."""
        text = json.dumps(asdict(note))
        with suppress(RuntimeError, Silence):
            ask_store(lambda: self._store.compare_set(_KEY, "", text), self._patience)

    def read(self, patience: float) -> Note | None:
        """The note that a peer left, if one did and the store answers within `patience` seconds."""
        with suppress(RuntimeError, Silence):
            return self.surely_read(patience)
        return None

    def surely_read(self, patience: float) -> Note | None:
        """The note that a peer left, if one did.

        Raises:
            RuntimeError: the store cannot be reached.
            Silence: it did not answer within `patience` seconds.
        """
        text = ask_store(lambda: self._store.get(_KEY) if self._store.check([_KEY]) else None, patience)
        return None if text is None else Note(**json.loads(text))

    def expect(self, seconds: float) -> Note | None:
        """The note that a peer leaves, if it comes within `seconds`; a store that is silent is given longer."""
        end = time.monotonic() + seconds
        with suppress(RuntimeError, Silence):  # a store that is gone stays so, and torch prints 20 lines each time
            while (note := self.surely_read(self._patience)) is None and time.monotonic() < end:
                time.sleep(_POLL_SECONDS)
            return note
        return None


def ask_store(question: Callable[[], Any], patience: float) -> Any:
    """Return the answer of a store, which has no timeout of its own that would fit.

    Its host may be what failed; it may be silent for some seconds and then answer; and while another thread of this
    process waits for a key, the connection to it is taken.
    """
    return in_thread(question, "ptcollect store").result(patience)


_KEY = "failure"
_PATIENCE = 10.0  # seconds; only a store that is silent takes them
_POLL_SECONDS = 0.02
