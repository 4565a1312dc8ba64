"""`Nodes`: which ranks of an axis share a machine."""

from __future__ import annotations

import functools
from collections.abc import Hashable, Iterable
from typing import NamedTuple


class Grid(NamedTuple):
    """A regular layout of equal-sized nodes: local rank j of node i is rank ``i * between + j * within``."""

    nodes: int
    node_size: int
    within: int
    between: int

    def find_node(self, rank: int) -> int:
        """Return the index of the node of `rank`."""
        return rank // self.between % self.nodes

    def list_between(self, rank: int) -> range:
        """Return the ranks, one per node, that have the same local rank as `rank`."""
        first = rank - self.find_node(rank) * self.between
        return range(first, first + self.nodes * self.between, self.between)


class Nodes:
    """The ranks of one mesh dim, grouped by node; ``labels[r]`` identifies the node of rank r.

    Nodes may differ in size, and their ranks may be interleaved.

    `has_siblings` means that the ranks are interleaved with those of other process groups, as under tensor parallelism.
    Hierarchical reduction then requires a regular layout (`grid`). With an irregular layout, each group would split
    into nodes differently, and the groups would round their shared leaves differently.

    >>> nodes = Nodes("aabba")
    >>> nodes.ranks, nodes.list_within(1), nodes.list_between(1), nodes.list_between(4)
    (((0, 1, 4), (2, 3)), (0, 1, 4), (1, 3), (4,))
    """

    divided_by = ""
    """The environment variable that divides a machine into several nodes, in a group of several machines."""
    has_isolated_ranks = False
    """Whether the nodes are whole machines although the launcher has told each rank that it is alone on its own."""

    def __init__(self, labels: Iterable[Hashable], *, has_siblings: bool = False) -> None:
        by_label: dict[Hashable, list[int]] = {}
        for rank, label in enumerate(labels):
            by_label.setdefault(label, []).append(rank)
        self.ranks = tuple(map(tuple, by_label.values()))
        """The ranks of each node."""
        self.smallest, self.largest = min(map(len, self.ranks)), max(map(len, self.ranks))
        has_both_links = len(self.ranks) > 1 and self.largest > 1
        self.grid = self._find_grid() if has_both_links else None
        """The regular layout, if there are two levels and equal-sized nodes with consecutive or cyclic ranks."""
        self.has_two_levels = has_both_links and (self.grid is not None or not has_siblings)
        """Whether reducers treat the links within a node and those between nodes differently."""
        self._node_of = {rank: node for node in self.ranks for rank in node}
        self._counterparts = tuple(zip(*self.ranks, strict=False))

    def _find_grid(self) -> Grid | None:
        size, count = self.largest, len(self.ranks)
        for within, between in ((1, size), (count, 1)):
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
    """Return the node layout in which all `size` ranks are on one machine."""
    return Nodes([0] * size)


@functools.lru_cache(maxsize=16)
def make_separate_nodes(size: int) -> Nodes:
    """Return the node layout in which each of `size` ranks is on a separate machine."""
    return Nodes(range(size))
