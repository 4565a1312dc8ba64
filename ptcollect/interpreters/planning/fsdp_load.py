"""A closed-form model of the GPU, network and host load of plain FSDP2, which gathers and reduces in bfloat16."""

from __future__ import annotations

from dataclasses import dataclass

from ptcollect.codecs.cast import Cast
from ptcollect.codecs.codec import Codec
from ptcollect.interpreters.planning.gpu_load import Load
from ptcollect.interpreters.planning.gpu_step import estimate_embedding_share, estimate_layers
from ptcollect.interpreters.planning.link import TwoLevel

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
