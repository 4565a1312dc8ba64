"""`Crew`: the interface of the membership service that `rounds` uses to find the live processes."""

from __future__ import annotations

from collections.abc import Collection
from concurrent.futures import Future
from typing import Any, NamedTuple, Protocol, runtime_checkable

from ptcollect.elastic.identity import select_run
from ptcollect.foundation.options import Peers


class Gathering(NamedTuple):
    """The result of `Crew.ask`: the members of the next round, and where to download the newest state."""

    peers: Peers | None
    """The members that have the newest state, or None if this process does not have it."""
    newest: int
    """The number of rounds in that state, or -1 if no process has a state."""
    source: str
    """The address from which that state can be downloaded."""


class Download(Future[dict[str, Any]]):
    """A future for a state download (`Crew.fetch`) that also exposes its progress, for logging."""

    progress = (0, 0)
    """Bytes received, and total bytes."""
    awaits_shards = False
    """Whether other ranks of this island may still be downloading."""


def newest(states: Collection[tuple[int, str]]) -> tuple[int, str]:
    """Select the state from which all members continue, among the ``(rounds, made_at)`` pairs given to `Crew.ask`.

    A run in progress takes precedence over one that joins later. Within a run, the state with the most rounds wins.

    >>> newest([(6, "a"), (7, "b"), (7, "c"), (7, "c")])
    (7, 'c')
    """
    return max(select_run(states), key=lambda state: (state[0], list(states).count(state), state[1]))


@runtime_checkable
class Crew(Protocol):
    """A membership service, which tracks the live workers and transfers the newest state to workers that lack it.

    `lighthouse` returns one; a custom service implements these four methods. Only the first rank of each replica group
    calls `ask`. If the model is sharded, each rank serves and fetches its own shard.
    """

    def ask(self, rounds: int, made_at: str, failures: int, delay: float) -> Future[Gathering]:
        """Ask the membership service which processes take part in the next averaging round.

        The answer lists the processes that have the newest state. Every listed process must take part.

        Args:
            rounds: the number of rounds in this process's state; -1 if it has no state.
            made_at: opaque text that identifies the state and its run. Choose among the pairs ``(rounds, made_at)``
                of all processes with `ptcollect.elastic.crew.newest`.
            failures: the number of its failed rounds so far. After a failure, the same peers need a new store prefix.
            delay: seconds that this process may need to enter the round after the answer, since a step must end first.
        """

    def serve(self, payload: dict[str, Any]) -> str:
        """Offer `payload` for download, replacing the previous one. It is not modified afterwards.

        Returns:
            The address to fetch it from, which is the same for every call.
        """

    def fetch(self, source: str, rounds: int, part: int) -> Future[dict[str, Any]]:
        """Download the state that another process serves at `source`, once that state has completed `rounds` rounds.

        The download fails if that process has exited. `part` selects the model shard: if it is 1 or more, download from
        the address ``payload["others"][part - 1]`` instead, if that entry exists.
        """

    def close(self) -> None:
        """Leave the membership service and stop serving the state."""
