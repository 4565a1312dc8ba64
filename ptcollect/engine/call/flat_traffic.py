"""Warns when a reducer ignores the node topology of a GPU cluster, and so causes unnecessary inter-node traffic."""

from __future__ import annotations

import functools
from collections import Counter
from typing import Any

from ptcollect.errors import warn_caller
from ptcollect.stages.comm.nodes import Nodes
from ptcollect.stages.comm.requests import Collective, Exchange, Request
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.compress import list_codecs

MIN_BYTES = 4 << 20
"""The bytes that a rank may send in a call without a warning. A hook's call may hold only one of DDP's buckets."""


class FlatTrafficWarning:
    """Warns, once per reducer, about unnecessary inter-node traffic from a non-hierarchical reduction.

    Such a reduction is recognized by messages between ranks that differ in both node and local rank.
    """

    def __init__(self) -> None:
        self.warned: set[str] = set()
        """The names of the reducers for which a warning has been issued."""
        self._bytes: Counter[tuple[str, Nodes]] = Counter()

    def count(self, request: Request[Any], rank: int, nodes: Nodes) -> None:
        """Count the bytes of a GPU `request` toward the warning if the request is not hierarchical.

        That is the case if one of its peers differs from `rank` in both node and local rank.
        """
        if not nodes.has_two_levels or request.about.subgroup:
            return
        level_peers, key = _find_level_peers(nodes, rank), (request.about.stage, nodes)
        if isinstance(request, Exchange) and not level_peers.issuperset([*request.send, *request.receive]):
            self._bytes[key] += sum([packet.data.nbytes for packet in request.send.values()])
        elif isinstance(request, Collective) and not level_peers.issuperset(request.ranks):
            self._bytes[key] += request.sent_bytes

    def end_call(self, pipeline: Pipeline) -> None:
        """Warn if the finished call of `pipeline` had too much non-hierarchical traffic, and reset the byte counts."""
        counts, self._bytes = self._bytes, Counter()
        for (name, nodes), total in counts.items():
            if total <= pipeline.period * MIN_BYTES or name in self.warned or not _can_add_levels(pipeline, name):
                continue
            if nodes.smallest == nodes.largest:
                fix = f"add shard() directly before compress(), or before {name}() if there is no codec"
            elif any(stage.engine_hints.finds_nodes for stage in pipeline.all_stages()):
                continue  # `shard` has reported the unequal nodes
            else:
                fix = "use average(), which also supports nodes of unequal size"
            self.warned.add(name)
            warn_caller(
                f"{name}() ignores that the GPUs are in {len(nodes.ranks)} nodes, so it sends more between them than "
                f"necessary, and can be slower than plain DDP. To sum within each node first, {fix}",
                RuntimeWarning,
            )


@functools.lru_cache(maxsize=16)
def _find_level_peers(nodes: Nodes, rank: int) -> frozenset[int]:
    return frozenset([*nodes.list_within(rank), *nodes.list_between(rank)])


def _can_add_levels(pipeline: Pipeline, name: str) -> bool:
    """Return whether the warning should suggest a hierarchical version of the reducer `name`.

    It should not for a sparse codec or a robust reducer, where reducing in two levels would be a different algorithm.
    """
    is_mean = any(each.name == name and each.elementwise and not each.robust for each in pipeline.reducers())
    is_sparse = any(codec.max_encodings is not None for codec in list_codecs(pipeline))
    return is_mean and not is_sparse
