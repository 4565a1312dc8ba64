"""Topologies that are the same at every step: complete, ring, torus, hypercube, static exponential."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from ptcollect.foundation.value import whole_number
from ptcollect.topologies.topology import Neighbours, Topology, Undirected, both_ways


@dataclass(frozen=True, repr=False)
class complete(Topology):
    r"""The complete graph: the exact mean in one step, with n-1 messages per rank.

    .. math:: W_{ij} = 1/n

    >>> import ptcollect as pc
    >>> pc.spectral_gap(pc.topologies.complete(), 5)
    1.0
    """

    def neighbours(self, n: int, step: int, rank: int) -> Neighbours:
        return both_ways(rank, {peer: 1 / n for peer in range(n) if peer != rank})


@dataclass(frozen=True, repr=False)
class ring(Undirected):
    r"""A ring: each rank averages with its two neighbors.

    .. math:: W_{ii} = W_{i,i \pm 1} = 1/3

    Source: Lian et al. 2017, Can decentralized algorithms outperform centralized algorithms?, section 4.

    >>> import ptcollect as pc
    >>> round(pc.spectral_gap(pc.topologies.ring(), 16), 6)
    0.050747
    """

    def peers(self, n: int, rank: int) -> Collection[int]:
        return _list_ring_neighbors(n, rank)


def _list_ring_neighbors(n: int, index: int) -> list[int]:
    """Return the neighbors of `index` in a ring of size `n`: two, or fewer if `n` is less than three."""
    return [other for other in dict.fromkeys(((index - 1) % n, (index + 1) % n)) if other != index]


@dataclass(frozen=True, repr=False)
class torus(Undirected):
    r"""A grid whose rows and columns are rings: up to four neighbors. Ranks are numbered row by row.

    .. math:: W_{ii} = W_{ij} = 1/5 \quad\text{for the neighbors } j \text{ of } i

    Args:
        rows: rows of the grid, a divisor of n; None: the largest divisor up to the square root of n (1, and so a ring,
            where n is prime).

    >>> import ptcollect as pc
    >>> (
    ...     round(pc.spectral_gap(pc.topologies.torus(), 16), 6),
    ...     round(pc.spectral_gap(pc.topologies.torus(rows=2), 16), 6),
    ... )
    (0.4, 0.146447)
    """

    rows: int | None = None

    def __post_init__(self) -> None:
        if self.rows is not None:
            whole_number("torus(rows)", self.rows)

    def check(self, n: int) -> None:
        if self.rows is not None and n % self.rows:
            raise ValueError(
                f"{self!r}: {n} ranks cannot be divided into {self.rows} equal rows; pass a divisor of {n}, or "
                "rows=None to choose one automatically"
            )

    def peers(self, n: int, rank: int) -> Collection[int]:
        rows = self.rows or max(d for d in range(1, math.isqrt(n) + 1) if n % d == 0)
        columns = n // rows
        row, column = divmod(rank, columns)
        along = [row * columns + other for other in _list_ring_neighbors(columns, column)]
        return [*along, *(other * columns + column for other in _list_ring_neighbors(rows, row))]


@dataclass(frozen=True, repr=False)
class hypercube(Undirected):
    r"""A hypercube: two ranks are neighbors if their indices differ in exactly one bit.

    .. math:: W_{ii} = W_{ij} = \frac{1}{1 + \log_2 n}, \qquad j = i \oplus 2^k

    If n is not a power of two, edges to missing ranks are omitted; the graph stays connected, and has
    Metropolis-Hastings weights.

    >>> import ptcollect as pc
    >>> round(pc.spectral_gap(pc.topologies.hypercube(), 16), 6)
    0.4
    """

    def peers(self, n: int, rank: int) -> Collection[int]:
        return [rank ^ (1 << k) for k in range((n - 1).bit_length()) if rank ^ (1 << k) < n]


@dataclass(frozen=True, repr=False)
class exponential(Topology):
    r"""The exponential graph: each rank sends to the ranks at offsets 1, 2, 4, ... and receives from -1, -2, -4, ...

    .. math:: W_{ii} = W_{i,\,i - 2^k \bmod n} = \frac{1}{1 + \lceil \log_2 n \rceil},
        \qquad 0 \le k < \lceil \log_2 n \rceil

    A directed graph that is doubly stochastic.

    Source: Ying et al. 2021, Exponential graph is provably efficient for decentralized deep training, section 3.

    >>> import ptcollect as pc
    >>> round(pc.spectral_gap(pc.topologies.exponential(), 16), 6)
    0.4
    """

    def neighbours(self, n: int, step: int, rank: int) -> Neighbours:
        return one_way(n, rank, [1 << k for k in range((n - 1).bit_length())])


def one_way(n: int, rank: int, distances: Collection[int]) -> Neighbours:
    """Return the equally weighted neighbors of `rank` in a directed graph of `n` ranks.

    For each d in `distances`, the rank sends to ``(rank + d) % n`` and receives from ``(rank - d) % n``.
    """
    weight = 1 / (1 + len(distances))
    senders = [rank, *((rank - distance) % n for distance in distances)]
    return Neighbours(dict.fromkeys(senders, weight), tuple([(rank + distance) % n for distance in distances]))
