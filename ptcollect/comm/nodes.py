"""`Nodes`: which ranks of an axis share a machine."""

from __future__ import annotations

import functools
from collections.abc import Hashable, Iterable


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
