"""Predicts the time and memory that gradient synchronization, described by a `Load`, adds to a GPU training step.

``python -m benchmarks predicted_steps`` compares the predictions with a simulation of the real code's streams, and
``published_steps`` compares them with published step times of stock torch. The predictions for pipelines have not been
validated on a GPU.

A transfer that backward hides costs nothing here. That is optimistic: in a published profile of A10Gs, hiding 124 ms
slowed the computation by 65 ms. benchmarks/results/planning.md links the source.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import optree
import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.codecs.codec import Codec
from ptcollect.engine.call.metrics import Traffic
from ptcollect.engine.simulation.cluster import Cluster
from ptcollect.engine.simulation.link import Link, TwoLevel
from ptcollect.engine.simulation.one_rank import OneRank, Round
from ptcollect.engine.simulation.shapes import ShapeCache
from ptcollect.engine.simulation.speed import Speeds
from ptcollect.foundation.options import Check
from ptcollect.foundation.state.layout import State
from ptcollect.reducers.by_collectives import can_sum_natively
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.comm.chunk import STREAM_PIECE
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.requests import AllReduce
from ptcollect.stages.pipeline import Pipeline

VOCABULARY = 128_000
_MAX_EMBEDDING_SHARE = 1 / 3  # small models have smaller vocabularies
_BYTES_PER_ELEMENT = {
    "encode": 6,  # a float32, and a packet of at most half its size
    "decode": 6,
    "copy": 8,
    "multiply": 1,  # one pass over float32 for a product of rank 4
}
_BUFFER_BYTES = 256 << 20  # two buckets in flight
_UNHIDDEN_SHARE = 0.2  # of the faster link's time, because buckets differ in size; fitted to the benchmark pcie_nodes


@dataclass(frozen=True)
class StepCompute:
    """The computation of one optimizer step: a forward and a backward pass for each micro-batch."""

    seconds: float
    params: int
    """The number of trained parameters."""
    frozen_params: int = 0
    micro_batches: int = 1

    @property
    def backward_share(self) -> float:
        """The fraction of the compute time that the backward pass takes.

        Each weight costs one matmul in forward and one in backward, and a trained weight a third for its gradient.
        """
        return (2 * self.params + self.frozen_params) / (3 * self.params + 2 * self.frozen_params)

    @property
    def backward_seconds(self) -> float:
        """The time of one backward pass."""
        return self.backward_share * self.seconds / self.micro_batches

    @property
    def forward_seconds(self) -> float:
        """The time of one forward pass."""
        return (1 - self.backward_share) * self.seconds / self.micro_batches

    @property
    def embedding_share(self) -> float:
        """The estimated fraction of the model's parameters that are in the input embedding.

        Trainable parameters are assumed to be spread evenly over the model.
        """
        return estimate_embedding_share(self.params + self.frozen_params)


def _estimate_width(params: int) -> float:
    """Estimate a transformer's hidden size, assuming width / 64 layers of 12 * width² parameters each."""
    return float((params * 64 / 12) ** (1 / 3))


def estimate_layers(params: int) -> int:
    """Return the number of layers in a transformer of this size."""
    return max(round(_estimate_width(params) / 64), 1)


def estimate_embedding_share(params: int) -> float:
    """Estimate the fraction of a transformer's `params` parameters that are in its input embedding."""
    return min(VOCABULARY * _estimate_width(params) / params, _MAX_EMBEDDING_SHARE)


def predict_waits(load: Load, pass_seconds: float, step: StepCompute) -> dict[str, float]:
    """Return the exposed transfer and host launch times, which a forward or backward pass does not overlap.

    Backward has no gradient to send until it has passed the output layer, which is as large as the embedding. The
    embedding's own gradient is ready only when backward ends.
    FSDP2's forward is the mirror image: it waits for the embedding, and gathers nothing during the output layer.
    """
    within, uplink = load.link_seconds.get("rank", 0.0), load.link_seconds.get("uplink", 0.0)
    transfer = unoverlapped = max(load.link_seconds.values(), default=0.0)
    embedding_share = step.embedding_share
    if load.alternates_links:  # the links work at once only on different buckets, or on the embedding's pieces
        pieces = max(embedding_share * step.params // STREAM_PIECE, 1)
        unoverlapped += min(within, uplink) / pieces
        transfer += _UNHIDDEN_SHARE * min(within, uplink)
    overlap = pass_seconds if load.starts_early else 0.0
    exposed = max(embedding_share * unoverlapped, transfer - (1 - embedding_share) * overlap)
    return {"transfer": exposed, "host": max(load.host_seconds - overlap - exposed, 0.0)}


def predict_device_seconds(load: Load, memory_bandwidth: float, speeds: Speeds) -> float:
    """Predict the GPU time spent on encoding, decoding and copying, which competes with the model's computation.

    Operations without a measured throughput in `speeds` are estimated from `memory_bandwidth`.
    """
    return sum(
        speeds.seconds(what, numel) or _BYTES_PER_ELEMENT.get(what.split()[0], 0) * numel / memory_bandwidth
        for what, numel in load.elements.items()
    )


def predict_memory(load: Load, state_bytes: int, node_size: int, *, can_reuse: bool) -> tuple[int, int]:
    """Predict one rank's memory in bytes: its share of the pipeline state, and the extra allocation during a step.

    A step allocates a second copy of the state, so that it can keep the old one after NaN or Inf. If `can_reuse` is
    set, residuals are updated in place, and the step holds the encoded results instead of that copy.
    """
    split_bytes = min(load.split_residual_bytes, state_bytes)  # buckets are padded
    kept_bytes = state_bytes - split_bytes + split_bytes // node_size
    next_bytes = load.fused_bytes if can_reuse and load.fused_bytes else kept_bytes
    return kept_bytes, next_bytes + min(4 * load.encoded_elements, _BUFFER_BYTES)


# Counts the GPU, network and host load of one pipeline call by running one rank on meta tensors.


_LEAF_HOST_SECONDS = 30e-6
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


# A closed-form model of the GPU, network and host load of plain FSDP2, which gathers and reduces in bfloat16.


# Both are fitted to ``python -m benchmarks host_time``.
_HOST_SECONDS = 0.9e-3  # for a call on one unit, with its launches
HSDP_HOST_SECONDS = 2e-3  # for taking one unit's sharded gradients and returning them, beside the pipeline's call


@dataclass(frozen=True)
class ShardedModel:
    """A transformer that is sharded over all `ranks`. Each layer is an FSDP2 unit, and so is the embedding."""

    params: int
    trained_params: int
    ranks: int
    link: TwoLevel

    @property
    def units(self) -> int:
        """The number of FSDP2 units."""
        return estimate_layers(self.params) + 1

    @property
    def largest_unit(self) -> int:
        """The number of parameters in the largest FSDP2 unit."""
        return round(self.params * max(estimate_embedding_share(self.params), 1 / self.units))

    @property
    def parts(self) -> int:
        """The number of ranks that reduce-scatter their gradients uncompressed before each rank compresses its chunk.

        This is the node size if there are several nodes, and otherwise 1.
        """
        return self.link.node_size if self.link.node_size < self.ranks else 1

    def add_all_gather(self, load: Load, codec: Codec | None) -> None:
        """Add the cost of all-gathering every FSDP2 unit to `load`.

        With no `codec`, parameters are sent in bfloat16.
        """
        if codec is None:
            self._add_ring(load, 2 * self.params, self.ranks)
            return
        self._add_ring(load, codec.wire_bytes(self.params), self.ranks)
        load.elements[f"encode {codec!r}"] += self.params // self.ranks
        load.elements[f"decode {codec!r}"] += self.params
        load.host_seconds += self.units * _HOST_SECONDS

    def add_reduce_scatter(self, load: Load, codec: Codec | None, *, has_residual: bool) -> None:
        """Add the cost of reduce-scattering every FSDP2 unit to `load`.

        With no `codec`, gradients are sent in bfloat16.
        """
        if codec is None:
            self._add_ring(load, 2 * self.trained_params, self.ranks)
            return
        load.host_seconds += self.units * _HOST_SECONDS
        if isinstance(codec, Cast) and codec.dtype.itemsize > 1 and not has_residual:  # NCCL sums these
            self._add_ring(load, codec.wire_bytes(self.trained_params), self.ranks)
            load.elements[f"encode {codec!r}"] += self.trained_params
            return
        numel = self.trained_params // self.parts
        self._add_ring(load, 4 * self.trained_params, self.parts)
        self._add_all_to_all(load, codec.wire_bytes(numel))
        load.elements["copy"] += self.trained_params * (2 if has_residual else 1)
        load.elements[f"encode {codec!r}"] += numel
        load.elements[f"decode {codec!r}"] += numel

    def _add_ring(self, load: Load, nbytes: int, ranks: int) -> None:
        """Add to `load` the cost of a ring all-gather or reduce-scatter of `nbytes` among `ranks` consecutive ranks.

        Every link of the ring carries the same number of bytes.
        """
        sent = self._count_traffic(load, nbytes, ranks)
        node_size = self.link.node_size
        if min(ranks, node_size) > 1:
            self._occupy_port(load, "rank", sent, hops=1)
        if ranks > node_size:
            self._occupy_port(load, "uplink", sent / node_size, hops=ranks // node_size - 1)

    def _add_all_to_all(self, load: Load, nbytes: int) -> None:
        sent = self._count_traffic(load, nbytes, self.ranks // self.parts)
        self._occupy_port(load, "uplink" if self.ranks > self.link.node_size else "rank", sent, hops=1)

    def _count_traffic(self, load: Load, nbytes: int, ranks: int) -> int:
        """Add one rank's traffic for an all-gather or reduce-scatter of `nbytes` to `load`.

        Returns the number of bytes that the rank sends.
        """
        sent = nbytes * (ranks - 1) // ranks
        load.traffic.bytes += sent
        load.traffic.messages += self.units * (ranks - 1)
        return sent

    def _occupy_port(self, load: Load, port: str, bytes_per_rank: float, hops: int) -> None:
        link = self.link.between if port == "uplink" else self.link.inside
        sharers = self.link.node_size if port == "uplink" and self.link.shared_uplink else 1
        latency = self.units * hops * (link.latency + link.message_overhead)
        seconds = latency + sharers * bytes_per_rank / link.bandwidth
        load.latency_seconds[port] = load.latency_seconds.get(port, 0.0) + latency
        load.link_seconds[port] = load.link_seconds.get(port, 0.0) + seconds
        if port == "uplink":
            load.bytes_between_nodes += bytes_per_rank
