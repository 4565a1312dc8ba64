"""`Nodes`: which ranks of an axis share a machine."""

from __future__ import annotations

import functools
from collections.abc import Hashable, Iterable
from typing import NamedTuple


class Grid(NamedTuple):
    """Equal nodes, in which position j of node i has the rank ``i * between + j * within``."""

    nodes: int
    node_size: int
    within: int
    between: int

    def find_node(self, rank: int) -> int:
        """Return the index of the node of `rank`."""
        return rank // self.between % self.nodes

    def list_between(self, rank: int) -> range:
        """Return the rank at the same position in every node."""
        first = rank - self.find_node(rank) * self.between
        return range(first, first + self.nodes * self.between, self.between)


class Nodes:
    """The ranks of an axis, grouped by their `labels`. Nodes may differ in size, and their ranks may be interleaved.

    >>> nodes = Nodes("aabba")
    >>> nodes.ranks, nodes.list_within(1), nodes.list_between(1), nodes.list_between(4)
    (((0, 1, 4), (2, 3)), (0, 1, 4), (1, 3), (4,))
    """

    def __init__(self, labels: Iterable[Hashable]) -> None:
        by_label: dict[Hashable, list[int]] = {}
        for rank, label in enumerate(labels):
            by_label.setdefault(label, []).append(rank)
        self.ranks = tuple(map(tuple, by_label.values()))
        """The ranks of each node."""
        self.smallest, self.largest = min(map(len, self.ranks)), max(map(len, self.ranks))
        self.has_two_levels = len(self.ranks) > 1 and self.largest > 1
        """Whether some links are within a node and others between nodes."""
        self._node_of = {rank: node for node in self.ranks for rank in node}
        self._counterparts = tuple(zip(*self.ranks, strict=False))

    @functools.cached_property
    def grid(self) -> Grid | None:
        """Their regular form, if they have two levels, are equal, and have consecutive or cyclic ranks."""
        size, count = self.largest, len(self.ranks)
        for within, between in ((1, size), (count, 1)) if self.has_two_levels else ():
            if self.ranks == tuple(tuple(i * between + j * within for j in range(size)) for i in range(count)):
                return Grid(count, size, within, between)
        return None

    def list_within(self, rank: int) -> tuple[int, ...]:
        """Return the ranks in the node of `rank`."""
        return self._node_of[rank]

    def list_between(self, rank: int) -> tuple[int, ...]:
        """Return the rank at the same position in every node, or `rank` alone if some node has no such position."""
        position = self._node_of[rank].index(rank)
        return self._counterparts[position] if position < self.smallest else (rank,)


@functools.lru_cache(maxsize=16)
def make_one_node(size: int) -> Nodes:
    """Return the description of `size` ranks on one machine."""
    return Nodes([0] * size)
