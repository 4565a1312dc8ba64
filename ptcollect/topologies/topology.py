"""The extension point for topologies: who talks to whom in a step, as a pure function of (world size, step, rank)."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from ptcollect import deprecated
from ptcollect.value import Named


class Neighbours(NamedTuple):
    """One rank's row of the mixing matrix, and whom it sends to.

    >>> import ptcollect as pc
    >>> pc.topologies.one_peer_exponential().neighbours(4, 1, rank=0)
    Neighbours(weights={0: 0.5, 2: 0.5}, receivers=(2,))
    """

    weights: Mapping[int, float]
    """Rank -> the weight of its tensor; the rank's own included."""
    receivers: tuple[int, ...]
    """The ranks that this one sends to."""


def both_ways(rank: int, weights: Mapping[int, float]) -> Neighbours:
    """Neighbours that a rank both sends to and receives from.

    Args:
        rank: the rank whose neighbours they are.
        weights: neighbour -> weight; what they leave of 1 is the rank's own.

    Returns:
        What `Topology.neighbours` must return.

    >>> import ptcollect as pc
    >>> pc.topologies.both_ways(3, {2: 0.25, 4: 0.25})
    Neighbours(weights={3: 0.5, 2: 0.25, 4: 0.25}, receivers=(2, 4))
    """
    return Neighbours({rank: max(0.0, 1.0 - math.fsum(weights.values())), **weights}, tuple(weights))


@dataclass(frozen=True, repr=False)
class Topology(Named):
    """For every world size, step and rank: its neighbours, and their weights.

    Subclass as a frozen dataclass and write `neighbours`; where they change from step to step set ``varies = True`` and
    write `period` too. What one rank sends, another must receive in the same step.

    >>> import torch, ptcollect as pc
    >>> from dataclasses import dataclass
    >>> @dataclass(frozen=True, repr=False)
    ... class star(pc.topologies.Topology):
    ...     '''Every rank meets rank 0.'''
    ...
    ...     def neighbours(self, n, step, rank):
    ...         peers = range(1, n) if rank == 0 else [0]
    ...         return pc.topologies.both_ways(rank, {peer: 1 / n for peer in peers})
    >>> star()
    star()
    >>> pc.simulate(
    ...     pc.gossip_avg(star()), [torch.tensor([float(rank)]) for rank in range(4)]
    ... ).trees
    [tensor([1.5000]), tensor([0.7500]), tensor([1.5000]), tensor([2.2500])]
    """

    known: ClassVar = {}

    varies: ClassVar[bool] = False
    """Whether neighbours change from step to step."""

    def check(self, n: int) -> None:
        """Raise a ValueError if there is no such topology of `n` ranks."""

    def period(self, n: int) -> int | None:
        """After how many steps it repeats; None: never."""
        return 1

    def neighbours(self, n: int, step: int, rank: int) -> Neighbours:
        """Whom `rank` of `n` meets in `step`."""
        if type(self).part is not Topology.part:
            return Neighbours(*deprecated.read_part(self, n, step, rank))
        raise NotImplementedError(f"{type(self).__qualname__}.neighbours")

    part = deprecated.part

    @property
    def leaks(self) -> str | None:
        """What to say where a rank gives away more or less than it has, so that nothing finds the mean; None: none."""
        return None

    @property
    def unbalanced(self) -> str | None:
        """What to say where ranks lose or gain weight, so that only `push_sum` finds the mean; None: none does."""
        return None


@dataclass(frozen=True, repr=False)
class Undirected(Topology):
    """A fixed graph whose edges carry messages both ways.

    Weights are Metropolis and Hastings', 1 / (1 + larger degree): symmetric whatever the degrees, and the same for a
    rank and all its neighbours where all degrees are equal.
    """

    def peers(self, n: int, rank: int) -> Collection[int]:
        """Whom `rank` is joined with."""
        raise NotImplementedError(f"{type(self).__qualname__}.peers")

    def neighbours(self, n: int, step: int, rank: int) -> Neighbours:
        peers = self.peers(n, rank)
        degree = len(peers)
        return both_ways(rank, {peer: 1 / (1 + max(degree, len(self.peers(n, peer)))) for peer in peers})
