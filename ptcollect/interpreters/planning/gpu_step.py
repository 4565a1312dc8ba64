"""Predicts the time and memory that gradient synchronization, described by a `Load`, adds to a GPU training step.

``python -m benchmarks predicted_steps`` compares the predictions with a simulation of the real code's streams, and
``published_steps`` compares them with published step times of stock torch. The predictions for pipelines have not been
validated on a GPU.

A transfer that backward hides costs nothing here. That is optimistic: in a published profile of A10Gs, hiding 124 ms
slowed the computation by 65 ms. benchmarks/results/planning.md links the source.
"""

from __future__ import annotations

from dataclasses import dataclass

from ptcollect.interpreters.planning.gpu_load import Load
from ptcollect.interpreters.planning.speed import Speeds
from ptcollect.stages.comm.pieces import STREAM_PIECE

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
