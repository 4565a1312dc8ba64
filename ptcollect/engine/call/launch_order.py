"""Chooses the launch order of buckets during backward, from the order in which earlier passes produced the gradients.

Names say little about backward: GPT-2's embedding ``wte`` sorts last and gets its gradient last. So the ranks compare
what they have observed, and agree on one order for later calls. It decides when a bucket is sent, never what it holds,
so results do not depend on it and it is no part of the state.
"""

from __future__ import annotations

import sys
from array import array
from collections import defaultdict
from collections.abc import Mapping

from ptcollect.engine.call.usage import UsageHistory
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.tree import Parts, sorted_paths
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import allreduce_record
from ptcollect.stages.stage_internals import Sent, group_paths_by_axes

_NEVER = 2**31 - 1


class LaunchOrder:
    """The order in which all ranks start sending the leaves `paths`. Initially it is the reverse order of names."""

    def __init__(self, paths: frozenset[str]) -> None:
        self._positions = {path: position for position, path in enumerate(reversed(sorted_paths(paths)))}
        self.history = UsageHistory()
        """Which of the leaves to start with. Like the order, it is the same on all ranks, and changes no result."""
        self._calls = 0
        self._sorted: tuple[Parts, Parts] = [], []  # the last argument and result of `sort_parts`

    def sort_parts(self, parts: Parts) -> Parts:
        """Sort the buckets `parts`, and the leaves in each, by when their gradients are expected to be ready.

        A bucket is ready when its last leaf is. Leaves that are not sent come last, because other ranks may not have
        them.
        """
        if parts != self._sorted[0]:
            positions = defaultdict(lambda: sys.maxsize, self._positions)
            buckets = [tuple(sorted(paths, key=positions.__getitem__)) for paths in parts]
            self._sorted = parts, sorted(buckets, key=lambda paths: positions[paths[-1]] if paths else sys.maxsize)
        return self._sorted[1]

    async def update(self, delivered_at: Mapping[str, int], sent: Sent, context: Context) -> None:
        """Reorder the leaves by when backward produced their gradients, taking the latest position on any rank.

        The order is updated only on the 1st, 2nd, 4th, 8th ... call.
        """
        self._calls += 1
        if self._calls.bit_count() > 1:
            return
        latest: dict[str, int] = {}
        for axes, paths in group_paths_by_axes(sent, sorted(self._positions), context.axes).items():
            own = array("i", [delivered_at.get(path, _NEVER) for path in paths])
            record = await allreduce_record(own.tobytes(), _take_maximum, context.along(axes), "launch order")
            latest.update(zip(paths, array("i", record), strict=True))
        # The sort is stable, so a pass that delivers everything at once, as DDP's first does, changes nothing.
        order = sorted(self._positions, key=latest.__getitem__)
        self._positions = {path: position for position, path in enumerate(order)}
        self._sorted = [], []


_Routes = frozenset[tuple[AxisName, frozenset[str]]]
"""The items of a `Sent`."""


class LaunchOrders(dict[_Routes, LaunchOrder]):
    """A group's `LaunchOrder` for each set of sent leaves and their axes. All ranks clear it after a failed call."""

    def __missing__(self, routes: _Routes) -> LaunchOrder:
        return self.setdefault(routes, LaunchOrder(frozenset(path for _, paths in routes for path in paths)))


def _take_maximum(first: bytes, second: bytes) -> bytes:
    return array("i", map(max, array("i", first), array("i", second))).tobytes()
