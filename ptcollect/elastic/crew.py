"""`Crew`: who knows which processes there are, as rounds see it."""

from __future__ import annotations

from collections.abc import Collection
from concurrent.futures import Future
from typing import Any, NamedTuple, Protocol, runtime_checkable

from ptcollect.elastic.identity import select_run
from ptcollect.options import Peers


class Gathering(NamedTuple):
    """Who makes the next round."""

    peers: Peers | None
    """Those who have the newest state, if this process does."""
    newest: int
    """How many rounds are in that state; -1: nobody has one."""
    source: str
    """Where it can be had."""


class Download(Future[dict[str, Any]]):
    """A result of `Crew.fetch` whose progress `rounds` logs."""

    progress = (0, 0)
    """Bytes received, and bytes in all."""
    awaits_shards = False
    """Whether other ranks of this island may still be downloading."""


def newest(states: Collection[tuple[int, str]]) -> tuple[int, str]:
    """Which of the states that processes have, as `Crew.ask` is told them, they all go on from.

    A run that is under way takes precedence over any that arrives. Within a run, the most rounds win.

    >>> newest([(6, "a"), (7, "b"), (7, "c"), (7, "c")])
    (7, 'c')
    """
    return max(select_run(states), key=lambda state: (state[0], list(states).count(state), state[1]))


@runtime_checkable
class Crew(Protocol):
    """Tells who is there, and hands the newest state to those who lack it.

    `lighthouse` is one; another service needs these four methods. Of an island only the first rank asks, and ranks
    that hold different parts of the model serve and fetch their own.
    """

    def ask(self, rounds: int, made_at: str, failures: int, delay: float) -> Future[Gathering]:
        """Who makes the next round: those who have the newest state. All who are named in the answer come.

        Args:
            rounds: how many are in the state that this process has; -1: it has none.
            made_at: opaque text that identifies the state and its run. Choose among the pairs ``(rounds, made_at)``
                of all processes with `ptcollect.elastic.crew.newest`.
            failures: of its rounds so far. After one, the same peers need a new place to meet.
            delay: seconds that it may take to come once it has the answer, for a step must end first.
        """

    def serve(self, payload: dict[str, Any]) -> str:
        """Let others have `payload`, in which nobody writes from now on; it takes the place of the one before.

        Returns:
            Where it can be had: the same each time.
        """

    def fetch(self, source: str, rounds: int, part: int) -> Future[dict[str, Any]]:
        """What the process at `source` serves as soon as that has so many rounds in it; fails if it is gone.

        From `part` 1 on, what is served at ``payload["others"][part - 1]`` instead, if there are so many.
        """

    def close(self) -> None:
        """Leave: no longer count as there, and serve nothing."""
