"""Upper bounds on the cost of a training step. The test suite checks the bounds on counts, but not those on times."""

from __future__ import annotations

import math
from typing import NamedTuple

from benchmarks.cluster.stand_ins import NODE_SIZE
from benchmarks.cluster.step_cost import StepCost

SMALL_WORLD, LARGE_WORLD = 16, 512
"""Growth is measured between these. The small world has two nodes, so it runs the same algorithm as the large one."""
MAX_PYTHON_GROWTH = 1.3
MAX_LAUNCHES = {"dense": 26, "int8": 90}
"""For GPT-2 in the large world, where DDP makes 13."""
MAX_INT8_ERROR = 0.012
MAX_UPLINKS = {("resnet50", LARGE_WORLD, "int8"): 0.52}
"""Exceptions to `LIMITS`, by model, world size and method. Padding for 512 ranks adds more to small buckets."""


class Bound(NamedTuple):
    title: str
    value: float
    limit: float

    @property
    def is_met(self) -> bool:
        return self.value <= self.limit

    def __str__(self) -> str:
        return f"{'ok    ' if self.is_met else 'MISSED'} {self.title}: {self.value:.4g}, at most {self.limit:.4g}"


class Limits(NamedTuple):
    """Cost limits for one GPT-2 step. The first three are relative to the baseline: the fp16 hook, or stock FSDP2."""

    launches: float
    kernels: float
    cpu_time: float
    """Loose, because it varies by a factor of two on a shared machine."""
    python: int
    uplink: float
    control_passes: int = 2
    """Each takes log2(world) rounds."""


LIMITS = {
    "dense": Limits(launches=2, kernels=1.25, cpu_time=14, python=11_000, uplink=2.0),
    "bf16": Limits(launches=2, kernels=1.25, cpu_time=14, python=14_000, uplink=1.0),
    "int8": Limits(launches=7, kernels=2.5, cpu_time=32, python=28_000, uplink=0.51),
    "low_rank": Limits(launches=1, kernels=4.5, cpu_time=22, python=30_000, uplink=0.02),
    "topk": Limits(launches=14, kernels=9, cpu_time=55, python=62_000, uplink=0.04),
    # A round begins with the vote on edits.
    "diloco": Limits(launches=14, kernels=6.5, cpu_time=32, python=37_000, uplink=0.51, control_passes=3),
    # The uplink includes FSDP2's two all-gathers of the weights.
    "fsdp int8": Limits(launches=1.5, kernels=16, cpu_time=8, python=36_000, uplink=1.95, control_passes=3),
}


def bound_host_counts(method: str, cost: StepCost, baseline: StepCost) -> list[Bound]:
    """Return the NCCL launch, kernel and Python call counts of a GPT-2 training step, each paired with its limit."""
    limits = LIMITS[method]
    return [
        Bound("NCCL launches / the baseline's", cost.launches / baseline.launches, limits.launches),
        Bound("kernels / the baseline's", cost.kernels / baseline.kernels, limits.kernels),
        Bound("Python calls", cost.python, limits.python),
    ]


def bound_cpu_time(method: str, cost: StepCost, baseline: StepCost) -> list[Bound]:
    """Return the CPU time of a GPT-2 training step relative to `baseline`, paired with its limit."""
    return [Bound("CPU time of the step / the baseline's", cost.total_ms / baseline.total_ms, LIMITS[method].cpu_time)]


def bound_traffic(method: str, world: int, cost: StepCost, model: str = "gpt2") -> list[Bound]:
    """Return a step's inter-node bytes, control message rounds and NCCL connections, each paired with its limit.

    These limits apply to every model, except as in `MAX_UPLINKS`.
    """
    limits = LIMITS[method]
    max_uplink = MAX_UPLINKS.get((model, world, method), limits.uplink)
    return [
        Bound("bytes that leave a node / float32 gradient", cost.uplink, max_uplink),
        Bound("control rounds", cost.control, limits.control_passes * math.ceil(math.log2(world))),
        Bound("point-to-point connections", cost.peers, max(NODE_SIZE, world // NODE_SIZE)),
    ]


def bound_growth(small: StepCost, large: StepCost) -> list[Bound]:
    """Return bounds on how the step cost grows from `SMALL_WORLD` to `LARGE_WORLD` ranks, and on gloo sockets."""
    return [
        Bound(f"NCCL launches / those on {SMALL_WORLD} ranks", large.launches / small.launches, 1),
        Bound(f"Python calls / those on {SMALL_WORLD} ranks", large.python / small.python, MAX_PYTHON_GROWTH),
        Bound("gloo sockets", large.sockets, 2 * math.ceil(math.log2(LARGE_WORLD))),
    ]


def bound_fixed_cost(calls: dict[str, int], cpu_ms: dict[str, float]) -> list[Bound]:
    """Return regression bounds on the Python calls and CPU times that `fixed_cost` measures."""
    return [
        Bound("tiny: Python calls of the library in a step", calls["tiny: dense"], 750),
        Bound("tiny: CPU time / that of DDP", cpu_ms["tiny: dense"] / cpu_ms["tiny: DDP"], 2.6),
        Bound("400 leaves, dense: Python calls", calls["400 leaves: dense"], 550),
        Bound("400 leaves, ring_reduce(): Python calls per leaf", calls["400 leaves: ring_reduce()"] / 400, 245),
    ]
