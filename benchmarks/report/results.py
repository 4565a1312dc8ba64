"""The results of the report so far, and their Markdown."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from statistics import median

from benchmarks.harness.figures import table
from benchmarks.report.contenders import HOOKS_BY_PRECISION, Contender
from benchmarks.report.measurements import WARMUP, Check, Rates, Steps
from benchmarks.report.prediction import Prediction
from benchmarks.report.ranks import Layout
from benchmarks.report.workload import Workload


@dataclass
class Comparison:
    """The contenders' results on one layout of ranks, by name."""

    layout: Layout
    steps: dict[str, Steps] = field(default_factory=dict)
    predictions: dict[str, Prediction] = field(default_factory=dict)


@dataclass
class Results:
    workload: Workload
    contenders: dict[str, Contender]
    comparisons: list[Comparison]
    environment: str | None = None
    rates: Rates | None = None
    compute: Steps | None = None
    tests: str | None = None
    notes: list[str] = field(default_factory=list)
    errors: dict[str, str] = field(default_factory=dict)
    """The error of each part that failed, by its title."""
    is_complete: bool = False


def format_summary(results: Results) -> str:
    """Return the report without its long listings."""
    return "\n\n".join(_list_summary(results)) + "\n"


def format_report(results: Results) -> str:
    listings = {f"Failed: {title}": error for title, error in results.errors.items()}
    listings |= {"Environment": results.environment, "Device tests": results.tests}
    sections = (f"\n## {title}\n\n```text\n{text.rstrip()}\n```\n" for title, text in listings.items() if text)
    return format_summary(results) + "".join(sections)


def summarize_error(error: str) -> str:
    return textwrap.shorten(error.partition("\n")[0], 200)


def format_seconds(seconds: list[float]) -> str:
    return f"{1e3 * median(seconds):.1f} ({1e3 * min(seconds):.1f} to {1e3 * max(seconds):.1f})"


def format_rates(rates: Rates) -> str:
    bus = rates.bus
    named = {"all-reduce": bus.all_reduce, "all-to-all": bus.all_to_all, "all-gather": bus.all_gather}
    return ", ".join(f"{name} {rate / 1e9:.2f} GB/s" for name, rate in named.items())


def _list_summary(results: Results) -> Iterator[str]:
    workload, layout = results.workload, results.comparisons[0].layout
    yield f"# ptcollect on {layout.device_type}, with {layout.ranks} ranks"
    if not results.is_complete:
        yield "**This run has not finished.**"
    if results.errors:
        yield "\n".join(f"- **FAILED: {title}.** {summarize_error(error)}" for title, error in results.errors.items())
    elif results.is_complete:
        yield "All parts ran, and all gradients passed their check."
    precision = "in float32" if workload.precision == "fp32" else f"under {workload.precision} autocast"
    yield (
        f"The model is {workload.size}, with {workload.count_params():,} float32 parameters. It trains {precision} "
        f"with AdamW, on {math.prod(workload.batch_shape):,} tokens per rank and step.\n"
        f"Times are medians of {workload.repetitions} steps with their ranges, after {WARMUP} warm-up steps.\n"
        "The contenders take half of their steps in the order of the table, and half in reverse."
    )
    facts = list(results.notes)
    if results.compute:
        facts.insert(0, f"Milliseconds per step without synchronization: {format_seconds(results.compute.seconds)}.")
    if rates := results.rates:
        memory = f"Memory bandwidth: {rates.memory / 1e9:.0f} GB/s."
        facts.insert(0, f"Bus bandwidth with {rates.bus.bytes / 2**20:.3g} MiB: {format_rates(rates)}. {memory}")
    if facts:
        yield "\n".join(f"- {fact}" for fact in facts)
    for comparison in results.comparisons:
        if comparison.steps:
            yield from _list_comparison(results, comparison)


def _list_comparison(results: Results, comparison: Comparison) -> Iterator[str]:
    steps, contenders = comparison.steps, results.contenders
    preferred = (HOOKS_BY_PRECISION[results.workload.precision], *HOOKS_BY_PRECISION.values(), "ddp", *steps)
    baseline = next(name for name in preferred if name in steps)
    yield "## DDP step" if comparison.layout.nodes == 1 else "## DDP step, declared as two nodes"
    if comparison.layout.nodes > 1:
        yield "Both nodes are on this machine, so this shows the overhead of hierarchical reduction, not its savings."
    legend = f"The ratio is the step time over that of {contenders[baseline].title}."
    if comparison.layout.device_type == "cuda":
        legend += "\nExtra GB is the difference between their peaks in torch's allocator, which does not see NCCL."
    if comparison.predictions:
        legend += "\nThe predictions are those of `plan`, from the bandwidths and the step without synchronization."
        legend += "\nThe measured extra memory is below the predicted one if the activations set the peak."
    yield legend
    yield _format_table({contenders[name].title: _list_figures(comparison, name, baseline) for name in steps})
    yield "The error is relative to plain DDP's result, the float32 mean of the ranks' gradients in the same step."
    checks = {contenders[name].title: _list_checks(each.check, contenders[name]) for name, each in steps.items()}
    yield _format_table(checks)


def _list_figures(comparison: Comparison, name: str, baseline: str) -> dict[str, str]:
    ours, theirs = comparison.steps[name], comparison.steps[baseline]
    predicted, predicted_baseline = map(comparison.predictions.get, (name, baseline))
    has_memory = comparison.layout.device_type == "cuda"
    extra = predicted.extra_bytes if predicted and baseline in HOOKS_BY_PRECISION.values() else None
    return {
        "Step, ms": format_seconds(ours.seconds),
        "Predicted ms": f"{1e3 * predicted.seconds:.1f}" if predicted else "",
        "Ratio": f"{median(ours.seconds) / median(theirs.seconds):.2f}",
        "Predicted ratio": f"{predicted.seconds / predicted_baseline.seconds:.2f}"
        if predicted and predicted_baseline
        else "",
        "Peak GB": _format_gigabytes(ours.allocated_bytes) if has_memory else "",
        "Reserved GB": _format_gigabytes(ours.reserved_bytes) if has_memory else "",
        "Extra GB": _format_gigabytes(ours.allocated_bytes - theirs.allocated_bytes) if has_memory else "",
        "Predicted extra": "" if extra is None else _format_gigabytes(extra),
    }


def _format_gigabytes(size: int) -> str:
    return f"{round(size / 1e7) / 100:.2f}"  # never -0.00


def _list_checks(check: Check, contender: Contender) -> dict[str, str]:
    launches = ", ".join(f"{count} x {kernel}" for kernel, count in check.launches.items())
    return {
        "Gradients": "WRONG" if check.find_problem(contender.max_error) else "ok",
        "Error": f"{check.error:.2g}",
        "Bound": f"{contender.max_error:g}" if math.isfinite(contender.max_error) else "none",
        "Equal on all ranks": "yes" if check.is_equal else "NO",
        "Fused kernels in a step": "" if contender.pipeline is None else launches or "none",
    }


def _format_table(rows: dict[str, dict[str, str]]) -> str:
    """Return a table of `rows`, without the columns that are empty."""
    columns = [column for column in next(iter(rows.values())) if any(row[column] for row in rows.values())]
    return table(["Contender", *columns], ([title, *(row[each] for each in columns)] for title, row in rows.items()))
