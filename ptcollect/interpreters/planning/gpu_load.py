"""Counts the GPU, network and host load of one pipeline call by running one rank on meta tensors."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import optree
import torch
from torch import Tensor

from ptcollect.foundation.options import Check
from ptcollect.foundation.state.layout import State
from ptcollect.interpreters.planning.cluster import Cluster
from ptcollect.interpreters.planning.link import Link
from ptcollect.interpreters.planning.one_rank import OneRank, Round
from ptcollect.interpreters.planning.shapes import ShapeCache
from ptcollect.interpreters.planning.speed import Speeds
from ptcollect.interpreters.step.traffic import Traffic
from ptcollect.reducers.by_collectives import can_sum_natively
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.requests import AllReduce
from ptcollect.stages.pipeline import Pipeline

_LEAF_HOST_SECONDS = 45e-6
"""With its share of the adapter's hooks and of a call's fixed work; fitted to ``python -m benchmarks host_time``."""


@dataclass
class Load:
    """The network, GPU and host work that one pipeline call costs one rank, excluding time spent waiting."""

    starts_early: bool
    """Whether the call runs bucket by bucket during backward."""
    link_seconds: dict[str, float] = field(default_factory=dict)
    """How long each port is occupied, with latency: ``"rank"`` within the node, and ``"uplink"``."""
    latency_seconds: dict[str, float] = field(default_factory=dict)
    """The part of `link_seconds` that does not depend on the bytes."""
    host_seconds: float = 0.0
    elements: Counter[str] = field(default_factory=Counter)
    """The elements that the device works on, by work such as ``"encode int8()"``."""
    encoded_elements: int = 0
    """Those that are reduced as packets, which the backend cannot sum."""
    split_residual_bytes: int = 0
    """The residual of what is encoded only between nodes, which the ranks of a node divide among themselves."""
    fused_bytes: int = 0
    """The size of the packets of what is encoded with a residual by a codec that has kernels."""
    traffic: Traffic = field(default_factory=Traffic)
    bytes_between_nodes: float = 0.0
    """The payload that leaves the node, as the mean over the node's ranks."""
    has_local_rounds: bool = False
    """Whether some rounds stay within the node, as the sum before a reduction between nodes does."""
    has_all_reduce: bool = False
    """Whether the backend's all-reduce runs, which uses both links at once."""

    @property
    def alternates_links(self) -> bool:
        """Whether a bucket uses the links within and between nodes in turn, and not at the same time."""
        return self.has_local_rounds and not self.has_all_reduce


def count_load(pipeline: Pipeline, tree: Any, state: State, cluster: Cluster, link: Link, check: Check) -> Load:
    """Simulate one call of `pipeline` on rank 0, and return its network, GPU and host work.

    Raises:
        NotAlikeError: the ranks behave differently.
    """
    rank = _CountingRank(cluster, link, Load(_can_start_early(pipeline)))
    with torch.no_grad(), ShapeCache():
        rank.run(pipeline, tree, state, check)
    rank.load.host_seconds = rank.host_seconds + len(optree.tree_leaves(tree)) * _LEAF_HOST_SECONDS
    rank.load.traffic, rank.load.bytes_between_nodes = rank.traffic, rank.bytes_between_nodes
    return rank.load


def _can_start_early(pipeline: Pipeline) -> bool:
    stages = pipeline.sequence()
    first_sender = next((index for index, stage in enumerate(stages) if stage.communicates), len(stages))
    is_leafwise = all(stage.leafwise for stage in stages[: first_sender + 1])
    return is_leafwise and all(stage.engine_hints.starts_early for stage in stages)


class _CountingRank(OneRank):
    """A simulated rank that adds each message and memory pass to `load`, instead of advancing a clock."""

    def __init__(self, cluster: Cluster, link: Link, load: Load) -> None:
        super().__init__(cluster, 0, link, Speeds(None))
        self.load = load

    def trace_work(self, what: str, numbers: int) -> None:
        if self._works is not None:
            super().trace_work(what, numbers)
        elif what != "copy" or not self.load.starts_early:  # a codec's kernels pack the buckets as they go
            self.load.elements[what] += numbers

    async def reduces(self, reducer: Reducer, x: Tensor, comm: Comm) -> Tensor:
        if not can_sum_natively(comm):
            self.load.encoded_elements += x.numel()
            if reducer.name == "average" and comm.residual is not None and comm._nodes.has_two_levels:
                self.load.split_residual_bytes += x.numel() * comm.dtype.itemsize
            elif comm.residual is not None and comm.codec.fused_format is not None:
                self.load.fused_bytes += comm.codec.wire_bytes(x.numel())
        return await super().reduces(reducer, x, comm)

    def _describe_all_reduce(self, request: AllReduce, comm: Comm) -> list[Round]:
        """Return the communication rounds that model an NCCL all-reduce.

        The latency is that of a tree all-reduce. With more than two nodes, the traffic is that of a ring all-reduce.
        """
        self.load.has_all_reduce = True
        node_size, nodes = len(comm.within_node), len(comm.nodes)
        part, hops = request.tensor.nbytes / node_size, 2 * math.ceil(math.log2(nodes))
        within = Round((), tuple(range(1, node_size)), round(part), is_local=True)
        chunks = comm.size if nodes > 2 else nodes
        between = [Round((), (node_size,), round(2 * (chunks - 1) / chunks * part / hops)) for _ in range(hops)]
        return [within, *between, within]

    def _arrival(
        self, axis: Any, offsets: Sequence[int], size: int, times: int = 1, *, is_local: bool = False
    ) -> float:
        busy, waits, latencies = self.load.link_seconds, self.load.latency_seconds, {}
        self.load.has_local_rounds |= is_local
        for offset in offsets:
            way = self._ways.get((axis, offset, is_local)) or self._way(axis, offset, is_local=is_local)
            busy[way.port] = busy.get(way.port, 0.0) + times * (way.port_overhead + size * way.port_seconds_per_byte)
            waits[way.port] = waits.get(way.port, 0.0) + times * way.port_overhead
            latencies[way.port] = way.latency
        for port, latency in latencies.items():  # a communicator runs its collectives one after another
            busy[port] += times * latency
            waits[port] += times * latency
        return self.time
