"""The results as Markdown."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterator
from statistics import median

from benchmarks.harness.figures import table
from benchmarks.report.contenders import CONTENDERS, HOOKS_BY_PRECISION, Contender
from benchmarks.report.measurements import WARMUP, Check, Rates
from benchmarks.report.methods import describe_methods
from benchmarks.report.ratios import compute_ratios, format_size, list_added_seconds
from benchmarks.report.results import UNSYNCHRONIZED, Comparison, Results

Rows = dict[str, dict[str, str]]
"""The cells of a table, by the titles of their row and column."""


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
    layout = results.layout
    methods = describe_methods(results)
    yield f"# ptcollect on {results.gpu or layout.device_type}, with {layout.ranks} ranks"
    if not results.is_complete:
        yield "**This run has not finished.**"
    if results.errors:
        yield "\n".join(f"- **FAILED: {title}.** {summarize_error(error)}" for title, error in results.errors.items())
    elif results.is_complete:
        yield "No part failed, and all checks passed."
    yield methods["model"]
    yield from _list_facts(results)
    yield from _list_ratios(results)
    for comparison in results.comparisons:
        if comparison.steps:
            yield from _list_comparison(results, comparison)
    vector_size = format_size(results.workload.vector_bytes)
    sections = [
        ("Checks", "checks", "Part", _tabulate_checks(results)),
        ("Kernels", "kernels", "GB/s (microseconds)", _tabulate_kernels(results)),
        (f"Quantizers on {vector_size}", "quantizers", "Quantizer", _tabulate_quantizers(results)),
        ("The host's time", "host", "Contender", _tabulate_host_time(results)),
        ("Transfers behind a rate limit, 2 ranks on one GPU", "link", "Contender", _tabulate_transfers(results)),
        ("Training on a text", "training", "Contender", _tabulate_losses(results)),
    ]
    for heading, method, first_column, rows in sections:
        if rows:
            yield f"## {heading}"
            yield methods[method]
            yield _format_table(rows, first_column)


def _list_facts(results: Results) -> Iterator[str]:
    facts = results.notes + [f"Not run: {title} ({reason})." for title, reason in results.skipped.items()]
    if results.compute:
        facts.insert(0, f"Milliseconds per step without synchronization: {format_seconds(results.compute.seconds)}.")
    if rates := results.rates:
        memory = f"Memory bandwidth: {rates.memory / 1e9:.0f} GB/s."
        facts.insert(0, f"Bus bandwidth with {rates.bus.bytes / 2**20:.3g} MiB: {format_rates(rates)}. {memory}")
    if facts:
        yield "\n".join(f"- {fact}" for fact in facts)


def _list_ratios(results: Results) -> Iterator[str]:
    lines = []
    for title, ratios in compute_ratios(results).items():
        for index, (name, ratio) in enumerate(ratios.items()):
            lines.append([title if index == 0 else "", _get_title(results, name), f"{ratio:.3f}"])
    if lines:
        yield "## Ratios"
        yield table(["Figure", "Of", "Ratio"], lines, left=2)


def _get_title(results: Results, name: str) -> str:
    contender = (CONTENDERS | results.contenders).get(name)
    return name if contender is None else contender.title


def _tabulate_checks(results: Results) -> Rows:
    rows = {}
    for part, verdicts in sorted(results.checks.items()):
        passed = sum(verdict.has_passed for verdict in verdicts.values())
        errors = {title: verdict.error for title, verdict in verdicts.items() if verdict.error is not None}
        dense_errors = [error for title, error in errors.items() if "dense" in title]
        sqrt8_errors = [error for title, error in errors.items() if "sqrt8" in title]
        rows[part] = {
            "Passed": f"{passed} of {len(verdicts)}",
            "Largest error, dense": f"{max(dense_errors):.2g}" if dense_errors else "",
            "Largest error, sqrt8": f"{max(sqrt8_errors):.2g}" if sqrt8_errors else "",
        }
    return rows


def _tabulate_kernels(results: Results) -> Rows:
    rows = {}
    for name, timings in results.kernels.items():
        rows[name] = {
            format_size(size): f"{timing.rate / 1e9:.0f} ({timing.seconds * 1e6:.1f})"
            for size, timing in timings.items()
        }
    return rows


def _tabulate_quantizers(results: Results) -> Rows:
    rows = {}
    for name, timing in results.quantizers.items():
        rows[name] = {
            "Encode, microseconds": f"{timing.encode_seconds * 1e6:.0f}",
            "Decode, microseconds": f"{timing.decode_seconds * 1e6:.0f}",
            "Error": f"{timing.error:.2%}",
        }
    return rows


def _tabulate_host_time(results: Results) -> Rows:
    rows = {}
    for name, seconds in results.host_seconds.items():
        added = "" if name == UNSYNCHRONIZED else format_seconds(list_added_seconds(results, name))
        rows[_get_title(results, name)] = {"Host, ms": format_seconds(seconds), "Added, ms": added}
    return rows


def _tabulate_transfers(results: Results) -> Rows:
    transfers = results.transfer_seconds.items()
    return {_get_title(results, name): {"Transfer, ms": format_seconds(seconds)} for name, seconds in transfers}


def _tabulate_losses(results: Results) -> Rows:
    rows = {}
    for name, curve in results.loss_curves.items():
        if curve.losses:
            rows[_get_title(results, name)] = {
                "Steps": f"{len(curve.losses)} of {curve.planned_steps}",
                "First loss": f"{curve.losses[0]:.4f}",
                "Final loss": f"{curve.final_loss:.4f}",
                "Fused kernels in the last tenth": _format_launches(curve.launches),
            }
    return rows


def _list_comparison(results: Results, comparison: Comparison) -> Iterator[str]:
    steps, contenders = comparison.steps, results.contenders
    preferred = (HOOKS_BY_PRECISION[results.workload.precision], *HOOKS_BY_PRECISION.values(), "ddp", *steps)
    baseline = next(name for name in preferred if name in steps)
    yield "## DDP step" if comparison.layout.nodes == 1 else "## DDP step, declared as two nodes"
    if comparison.layout.nodes > 1:
        yield "Both nodes are on this machine, so this shows the overhead of hierarchical reduction, not its savings."
    if comparison.layout.shares_gpu:
        legend = "The ranks take turns on a GPU, so there are no step times and no predictions."
    else:
        legend = (
            f"Times are medians of {results.workload.repetitions} steps with their ranges, "
            f"after {WARMUP} warm-up steps.\n"
            "The contenders take half of their steps in the order of the table, and half in reverse.\n"
            f"The ratio is the step time over that of {contenders[baseline].title}."
        )
    if comparison.layout.device_type == "cuda":
        legend += f"\nExtra GB is the peak above that of {contenders[baseline].title}."
        legend += " The peaks are those of torch's allocator, which does not see NCCL."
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
        "Step, ms": format_seconds(ours.seconds) if ours.seconds else "",
        "Predicted ms": f"{1e3 * predicted.seconds:.1f}" if predicted else "",
        "Ratio": f"{median(ours.seconds) / median(theirs.seconds):.2f}" if ours.seconds else "",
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
    return {
        "Gradients": "WRONG" if check.find_problem(contender.max_error) else "ok",
        "Error": f"{check.error:.2g}",
        "Bound": f"{contender.max_error:g}" if math.isfinite(contender.max_error) else "none",
        "Equal on all ranks": "yes" if check.is_equal else "NO",
        "Fused kernels in a step": "" if contender.pipeline is None else _format_launches(check.launches),
    }


def _format_launches(launches: dict[str, int]) -> str:
    return ", ".join(f"{count} x {kernel}" for kernel, count in launches.items()) or "none"


def _format_table(rows: Rows, first_column: str = "Contender") -> str:
    """Return a table of `rows`, without the columns that are empty."""
    all_columns = dict.fromkeys(column for row in rows.values() for column in row)
    columns = [column for column in all_columns if any(row.get(column) for row in rows.values())]
    lines = [[title, *(row.get(column, "") for column in columns)] for title, row in rows.items()]
    return table([first_column, *columns], lines)
