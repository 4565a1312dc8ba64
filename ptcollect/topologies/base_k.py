"""Base-(k+1) graph: the exact mean after O(log n) steps, with at most k peers in each, for every world size."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass

from ptcollect.foundation.value import whole_number
from ptcollect.topologies.topology import Neighbours, Topology, both_ways

Ranks = Sequence[int]
Meeting = tuple[int, int, float]
"""An edge: two ranks, and the weight that each gives to the other's tensor."""
Step = list[Meeting]


@dataclass(frozen=True, repr=False)
class base_k(Topology):
    r"""At most k peers per step, and the exact mean after at most 2 log(n) / log(k+1) + 2 steps, for every n.

    .. math:: W^{(m)} \cdots W^{(2)} W^{(1)} = \tfrac1n \mathbf 1 \mathbf 1^\top, \qquad m \le 2 \log_{k+1} n + 2

    If no prime factor of n exceeds k+1, groups of those sizes average in turn, one factor per step. Otherwise the ranks
    are split into parts by the digits of n in base k+1. Each part averages internally, the smaller parts exchange with
    each larger part in turn, and the larger parts average internally again. The two schemes are combined over the
    factors of n if that takes fewer steps. A rank without a peer in a step is idle.

    Args:
        k: the maximum number of peers of a rank in one step, at least 1.

    Source: Takezawa et al. 2023, Beyond exponential graph, algorithms 1 to 3, theorem 1.

    >>> import ptcollect as pc
    >>> [pc.topologies.base_k(k).period(6) for k in (1, 2, 5)]
    [4, 2, 1]
    >>> pc.rounds_to_consensus(pc.topologies.base_k(), 6, tol=1e-12)
    4
    """

    k: int = 1

    varies = True

    def __post_init__(self) -> None:
        whole_number("base_k(k)", self.k)

    def period(self, n: int) -> int | None:
        return max(1, len(_steps(n, self.k)))

    def neighbours(self, n: int, step: int, rank: int) -> Neighbours:
        steps = _steps(n, self.k)
        edges = steps[step % len(steps)] if steps else []
        peer_weights = {a + b - rank: weight for a, b, weight in edges if rank in (a, b)}
        return both_ways(rank, peer_weights)


@functools.lru_cache(maxsize=32)
def _steps(n: int, k: int) -> list[Step]:
    """Return the edges of each step of the base-(k+1) graph on `n` ranks (algorithm 3 of the paper).

    It uses simple graphs inside p groups of q ranks and then averages across the groups, or one simple graph.
    """
    p = math.prod(_factors(n, k)[0])
    q = n // p
    simple = _build_simple_graph(range(n), k)
    if p == 1 or q == 1:
        return simple
    inside = [_build_simple_graph(range(g * q, (g + 1) * q), k) for g in range(p)]
    across = [_build_hypercube(range(i, n, q), k) for i in range(q)]
    if len(simple) < len(inside[0]) + len(across[0]):
        return simple
    return _merge_steps(inside) + _merge_steps(across)


def _build_hypercube(ranks: Ranks, k: int) -> list[Step]:
    """Return the steps that average `ranks` exactly, one per factor of their count (algorithm 1 of the paper).

    The count must have no prime factor above k+1.
    """
    steps, distance = [], 1
    for size in _factors(len(ranks), k)[0]:
        starts = [i for i in range(len(ranks)) if i // distance % size == 0]
        groups = [[ranks[start + j * distance] for j in range(size)] for start in starts]
        steps.append([(a, b, 1 / size) for group in groups for a, b in itertools.combinations(group, 2)])
        distance *= size
    return steps


def _build_simple_graph(ranks: Ranks, k: int) -> list[Step]:
    """Return the steps of the simple base-(k+1) graph, which averages any number of ranks exactly (algorithm 2)."""
    n = len(ranks)
    if _factors(n, k)[1] == 1:
        return _build_hypercube(ranks, k)
    parts = _split_by_digits(ranks, k + 1)  # lists of blocks, a power of k+1 ranks in each, the largest first
    sizes = [sum(map(len, blocks)) for blocks in parts]
    whole = [_build_hypercube([rank for block in blocks for rank in block], k) for blocks in parts]
    steps = [_merge_steps([[cube[m % len(cube)]] for cube in whole if cube])[0] for m in range(len(whole[0]))]

    # Every rank of a smaller part exchanges with one rank of each block of part `large`, and receives that part's share
    # of the mean. Its peers in turn receive the values that make the mean of their block correct.
    exchanges: list[Step] = []
    for large, blocks in enumerate(parts[:-1]):
        share = sizes[large] / sum(sizes[large:]) / len(blocks)
        smaller = [rank for later in parts[large + 1 :] for block in later for rank in block]
        exchanges.append([(block[place], rank, share) for place, rank in enumerate(smaller) for block in blocks])
    # Then each block of that part averages internally, while the smaller parts continue.
    settling = [_merge_steps([_build_hypercube(block, k) for block in blocks]) for blocks in parts]
    after = [exchanges[m] if m < len(exchanges) else [] for m in range(1 + len(settling[0]))]
    for large, cubes in enumerate(settling[:-1]):
        for m, step in enumerate(cubes, start=large + 1):
            after[m] = after[m] + step
    return steps + after


def _split_by_digits(ranks: Ranks, base: int) -> list[list[Ranks]]:
    """Split `ranks` into blocks whose sizes are powers of `base`, grouped by size with the largest first.

    The block counts are the digits of ``len(ranks)`` in that base: 7 ranks in base 3 give two blocks of 3 and one of 1.
    """
    power = 1
    while power * base <= len(ranks):
        power *= base
    parts, start = [], 0
    while start < len(ranks):
        digit = (len(ranks) - start) // power
        if digit:
            parts.append([ranks[start + i * power : start + (i + 1) * power] for i in range(digit)])
            start += digit * power
        power //= base
    return parts


def _merge_steps(groups: Sequence[list[Step]]) -> list[Step]:
    """Merge the step sequences of disjoint groups of ranks into one sequence in which they run in parallel."""
    longest = max(map(len, groups), default=0)
    return [[edge for steps in groups if m < len(steps) for edge in steps[m]] for m in range(longest)]


def _factors(n: int, k: int) -> tuple[list[int], int]:
    """Factor as much of `n` as possible into the fewest factors from 2 to k+1; return them and the cofactor."""
    smooth, rest = 1, n
    for prime in range(2, k + 2):
        while rest % prime == 0:
            smooth, rest = smooth * prime, rest // prime
    return _find_fewest_factors(smooth, k), rest


@functools.lru_cache(maxsize=1024)
def _find_fewest_factors(smooth: int, k: int) -> list[int]:
    if smooth == 1:
        return []
    options = [
        [*_find_fewest_factors(smooth // size, k), size]
        for size in range(min(k + 1, smooth), 1, -1)
        if smooth % size == 0
    ]
    return min(options, key=len)
