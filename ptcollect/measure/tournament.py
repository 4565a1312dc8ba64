"""A round-robin schedule that pairs every rank with every other rank once."""

from __future__ import annotations

from collections.abc import Iterator


def schedule_round_robin(rank: int, n: int) -> Iterator[int | None]:
    """Yield the peer of `rank` in each round of a round-robin schedule of `n` ranks, or None if it is idle.

    >>> [list(schedule_round_robin(rank, 3)) for rank in range(3)]
    [[None, 1, 2], [2, 0, None], [1, None, 0]]
    """
    seats = n + n % 2
    for number in range(seats - 1):
        peer = (number - rank) % (seats - 1)
        if rank == seats - 1:
            peer = number * (seats // 2) % (seats - 1)
        elif peer == rank:
            peer = seats - 1
        yield peer if peer < n else None
