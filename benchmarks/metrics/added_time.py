"""The `waits` section of `metric_accuracy`: ``seconds_exposed`` against the time that a pipeline adds to a step."""

from __future__ import annotations

from statistics import median
from typing import Any

from torch.distributed.device_mesh import DeviceMesh

from benchmarks.cluster.bounds import Bound
from benchmarks.harness.figures import table
from benchmarks.metrics.training import DILOCO, WARMUP, Case, Training, build_mesh, gather_from_ranks

LINK, MAX_ERROR = "25mbit", 0.1
BACKWARD_SECONDS = {"long": 0.6, "short": 0.06}  # the gradients occupy the link for 0.34 s, or 0.51 s in a ring
# With its default size, one bucket would hold the whole model, and nothing could overlap backward.
AVERAGE = 'chain(bucketize("512KiB"), compress("sqrt8"), average())'
RING = 'chain(bucketize("1MiB"), compress("sqrt8"), ring_reduce())'
CASES = {
    "DDP hook, ring": Case("hook", RING),
    "DDP hook": Case("hook", AVERAGE),
    "Plain module, ring": Case("plain", RING),
    "Plain module": Case("plain", AVERAGE),
    "HSDP": Case("hsdp", AVERAGE),
    "Direct call": Case("call", AVERAGE),
    "FSDP2": Case("fsdp", AVERAGE, weights="sqrt8"),
    "DiLoCo": DILOCO,
}
WAITS = ("seconds_exposed", "seconds_waited")
HEADER = ("Case", "Step, ms", "Added, ms", *(f"`{name}`, ms" for name in WAITS), "Error, share of a step")


def measure_cases(repeats: int) -> dict[str, Any]:
    mesh = build_mesh()
    return {
        f"{title}, {length} backward": gather_from_ranks(measure_case(case, mesh, seconds, repeats))
        for title, case in CASES.items()
        for length, seconds in BACKWARD_SECONDS.items()
    }


def measure_case(case: Case, mesh: DeviceMesh, backward_seconds: float, repeats: int) -> list[dict[str, float]]:
    """Alternate between the case and its baseline, and return this rank's warm samples in seconds per step."""
    training = Training(case, mesh, backward_seconds)
    baseline = Training(case, mesh, backward_seconds, is_baseline=True)
    samples = []
    for _ in range(WARMUP + repeats):
        before, step, after = training.read_metrics(), training.run_period(), training.read_metrics()
        waits = {name: (after[name] - before[name]) / case.period for name in WAITS}
        sample = {"step": step, "added": step - baseline.run_period(), **waits}
        samples.append({name: round(seconds, 4) for name, seconds in sample.items()})
    return samples[WARMUP:]


def summarize_rank(samples: list[dict[str, float]]) -> dict[str, float]:
    """Return the medians of `samples`, and the error of ``seconds_exposed`` as a share of the step."""
    rank = {name: median(sample[name] for sample in samples) for name in samples[0]}
    return {**rank, "error": (rank["seconds_exposed"] - rank["added"]) / rank["step"]}


def report_cases(cases: dict[str, Any]) -> tuple[str, list[Bound]]:
    """Return a table and the bounds, for the rank with the largest error in each case."""
    rows, bounds = [], []
    for title, ranks in cases.items():
        rank = max(map(summarize_rank, ranks), key=lambda rank: abs(rank["error"]))
        milliseconds = (f"{1000 * rank[name]:.0f}" for name in ("step", "added", *WAITS))
        rows.append([title, *milliseconds, f"{100 * rank['error']:+.1f} %"])
        bounds.append(Bound(f"{title}: error as a share of a step", abs(rank["error"]), MAX_ERROR))
    return table(HEADER, rows), bounds
