"""Count the bytes, launches and memory of the last step in a recorded device trace (the journal)."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

from benchmarks.cluster.journal import Entry, find_last
from benchmarks.cluster.recorded_training import Case
from benchmarks.cluster.timeline import POINT_TO_POINT, compute_ring_factor, split_messages
from benchmarks.harness.model_shapes import MODELS

MIB = 2**20


@dataclass
class DeviceCounts:
    """The memory use, device work and link traffic of one recorded training step.

    Memory and device bytes are in multiples of a rank's float32 gradient size, and link bytes of the whole model's.
    """

    rest: float = 0
    """Memory at the start of the step."""
    peak: float = 0
    pools: float = 0
    """The sum of each stream's own peak, which a caching allocator reserves."""
    moved: float = 0
    """Bytes that kernels read and write."""
    moved_late: float = 0
    """The part of `moved` that comes after the last layer's backward."""
    kernels: int = 0
    triton: int = 0
    """The number of kernels that are Triton kernels."""
    within: float = 0
    """Bytes that a rank sends within its node."""
    uplink: float = 0
    """Bytes that leave a node."""
    uplink_late: float = 0
    launches: int = 0
    largest: float = 0
    """The largest collective, in MiB."""
    misaligned: int = 0
    """Collectives above 1 MiB whose parts are not multiples of 16 bytes."""
    sync: int = 0
    """Waits of the host for the device."""
    control: int = 0
    moved_by_kernel: Counter[str] = field(default_factory=Counter)

    @property
    def late_share(self) -> float:
        """The fraction of inter-node bytes whose transfer starts only after the backward computation has ended."""
        return self.uplink_late / self.uplink


def count_parameters(model: str) -> int:
    return sum(map(math.prod, MODELS[model]().values()))


def count_step(journal: list[Entry], case: Case) -> DeviceCounts:
    model_bytes = 4 * count_parameters(case.model)
    rank_bytes = model_bytes / case.shards
    start, last_compute = find_last(journal, "step"), find_last(journal, "compute")
    counts = DeviceCounts(*(size / rank_bytes for size in _count_memory(journal, start)))
    counts.triton = sum(entry.is_triton for entry in journal[start:])
    for index, (_, _, kind, details) in enumerate(journal[start:], start):
        is_late = index > last_compute
        if kind == "kernel":
            name, nbytes = details
            counts.kernels += 1
            counts.moved += nbytes / rank_bytes
            counts.moved_late += nbytes / rank_bytes * is_late
            counts.moved_by_kernel[name] += nbytes / rank_bytes
        elif kind == "collective":
            pattern, nbytes, ranks, local_ranks = details[:4]
            within, between = _split_link_bytes(pattern, nbytes, ranks, local_ranks, case.node_size)
            counts.launches += 1
            counts.within += within / model_bytes
            counts.uplink += between / model_bytes
            counts.uplink_late += between / model_bytes * is_late
            counts.largest = max(counts.largest, nbytes / MIB)
            has_parts = pattern not in ("all_reduce", *POINT_TO_POINT)
            counts.misaligned += has_parts and nbytes > MIB and nbytes // ranks % 16 != 0
        counts.sync += kind in ("sync", "sync_event")
        counts.control += kind == "control"
    return counts


def _count_memory(journal: list[Entry], start: int) -> tuple[int, int, int]:
    """Measure device memory in the recorded trace `journal`, from index `start` onward.

    Return the bytes allocated at `start`, the peak of all allocated bytes, and the sum of the per-stream peaks.
    """
    blocks, pools, pool_peaks, totals = {}, Counter(), Counter(), []
    for index, (_, stream, kind, details) in enumerate(journal):
        if kind == "allocate":
            address, size = details
            blocks[address] = stream, size
            pools[stream] += size
        elif kind == "free":
            owner, size = blocks.pop(details[0])
            pools[owner] -= size
        if index >= start:
            totals.append(pools.total())
            pool_peaks |= pools
    return totals[0], max(totals), pool_peaks.total()


def _split_link_bytes(pattern: str, nbytes: int, ranks: int, local_ranks: int, node_size: int) -> tuple[float, float]:
    """Return the bytes that one rank sends within its node, and those that its whole node sends to others."""
    nodes, passes = ranks // local_ranks, 2 if pattern == "all_reduce" else 1
    if pattern in POINT_TO_POINT:
        return split_messages(pattern, nbytes, ranks, local_ranks, node_size)
    if pattern == "all_to_all":
        return nbytes * (local_ranks - 1) / ranks, node_size * nbytes * (nodes - 1) / nodes
    within = passes * nbytes * (local_ranks - 1) / local_ranks
    between = node_size // local_ranks * passes * nbytes * (nodes - 1) / nodes
    return within, between * compute_ring_factor(pattern, ranks, local_ranks)
