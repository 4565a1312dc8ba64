"""The results of the report so far. The parts fill them in, and the Markdown and the JSON show them."""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import mean

from benchmarks.report.contenders import Contender
from benchmarks.report.measurements import Rates, Steps
from benchmarks.report.prediction import Prediction
from benchmarks.report.ranks import Layout
from benchmarks.report.workload import Workload

# The names of the baselines.
COPY = "device copy"
COMPILED_INT8 = "plain int8, compiled"
BITSANDBYTES = {8: "bitsandbytes, 8 bits", 4: "bitsandbytes, 4 bits"}
UNSYNCHRONIZED = "no synchronization"

# The conditions of the transfers.
LINK_BITS_PER_SECOND = 2 * 10**9
LINK_TOKENS = 16


@dataclass(frozen=True)
class Verdict:
    has_passed: bool
    text: str = ""
    """What is wrong."""
    error: float | None = None
    """The relative error beside float64, on the worst rank."""


@dataclass(frozen=True)
class Timing:
    seconds: float
    moved_bytes: int
    """The bytes that the operation must read and write."""

    @property
    def rate(self) -> float:
        return self.moved_bytes / self.seconds


@dataclass(frozen=True)
class QuantizerTiming:
    encode_seconds: float
    decode_seconds: float
    error: float
    """The norm of the difference between the decoded values and the input, over the input's norm."""


@dataclass
class LossCurve:
    planned_steps: int
    losses: list[float] = field(default_factory=list)
    launches: dict[str, int] = field(default_factory=dict)
    """The launches of each fused kernel in the latest tenth of the steps."""

    @property
    def is_complete(self) -> bool:
        return len(self.losses) == self.planned_steps

    @property
    def final_loss(self) -> float:
        return mean(self.losses[-(self.planned_steps // 10) :])


@dataclass
class Comparison:
    """The contenders' results on one layout of ranks, by name. Ranks that share a GPU leave the seconds empty."""

    layout: Layout
    steps: dict[str, Steps] = field(default_factory=dict)
    predictions: dict[str, Prediction] = field(default_factory=dict)


@dataclass
class Results:
    workload: Workload
    contenders: dict[str, Contender]
    comparisons: list[Comparison]
    gpu: str | None = None
    """The name of the first GPU."""
    environment: str | None = None
    rates: Rates | None = None
    compute: Steps | None = None
    checks: dict[str, dict[str, Verdict]] = field(default_factory=dict)
    """By part, and by title."""
    kernels: dict[str, dict[int, Timing]] = field(default_factory=dict)
    """By operation, and by the bytes of the float32 input."""
    quantizers: dict[str, QuantizerTiming] = field(default_factory=dict)
    host_seconds: dict[str, list[float]] = field(default_factory=dict)
    """By contender. Equal indices belong to the same round of turns."""
    transfer_seconds: dict[str, list[float]] = field(default_factory=dict)
    loss_curves: dict[str, LossCurve] = field(default_factory=dict)
    tests: str | None = None
    notes: list[str] = field(default_factory=list)
    errors: dict[str, str] = field(default_factory=dict)
    """The error of each part or check that failed, by its title."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Why this machine cannot run a part or a peer, by its title."""
    part_seconds: dict[str, float] = field(default_factory=dict)
    is_complete: bool = False

    @property
    def layout(self) -> Layout:
        """The ranks that the command line asked for."""
        return self.comparisons[0].layout
