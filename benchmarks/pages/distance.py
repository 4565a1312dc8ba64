"""The tables of the `long_links` benchmark, for its own output and for docs/benchmarks.md."""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import median
from typing import Any

from benchmarks.harness.figures import table

SITE_CONTENDERS = {
    "torchft": "torchft, float32, one bucket",
    "torchft_16": "torchft, float32, 16 gloo connections",
    "float32": "`rounds`, float32",
    "int8": "`rounds`, `recipes.diloco` (int8)",
}


def format_calls(results: Mapping[str, Any]) -> str:
    """Tabulate median synchronization times on high-latency and lossy links, with ratios to gloo's all-reduce."""
    rows = []
    if latency := results.get("latency"):
        seconds = {name: median(samples) for name, samples in latency["seconds"].items()}
        titles = {"all_reduce": "`all_reduce` of 1 KiB", "topk": "top-k of 400 MB", "leaves": "60 small leaves"}
        for name, title in titles.items():
            rows.append(
                [f"200 ms: {title}", f"{seconds[name]:.2f}", f"{seconds[name] / seconds['all_reduce']:.2f}", ""]
            )
        rows.append(["200 ms: added by the first call", f"{latency['first_call_adds']:.2f}", "", ""])
    if loss := results.get("loss"):
        seconds = {name: median(samples) for name, samples in loss["seconds"].items()}
        for name, value in seconds.items():
            cells = f"{value:.2f}", f"{value / seconds['all_reduce']:.2f}", f"{8e-6 * loss['bytes'] / value:.1f}"
            rows.append([f"Lossy link: `{name}` of {loss['bytes'] / 1e6:g} MB", *cells])
    return table(["Call", "Seconds", "Over `all_reduce`", "Mbit/s"], rows) if rows else ""


def format_plan(results: Mapping[str, Any]) -> str:
    """Tabulate measured and predicted outer step times with their errors, and the prediction for a 350M model."""
    if not (plan := results.get("plan")):
        return ""
    rows = []
    for name, predictions in plan["predicted"].items():
        measured = median(plan["seconds"][name])
        cells = [f"{seconds:.2f} ({100 * (seconds / measured - 1):+.0f} %)" for seconds in predictions.values()]
        rows.append([f"`{name}`", f"{measured:.2f}", *cells, f"{plan['350M_over_bytes'][name]:.2f}"])
    header = ["Recipe", "Seconds", "`plan`, measured speeds", "`plan`, nominal rate", "350M: round / bytes"]
    return table(header, rows)


def format_sites(results: Mapping[str, Any]) -> str:
    """Tabulate the times and losses of the runs that train distilgpt2 with DiLoCo between two sites.

    The last column is the relative distance between a run's weight update and that of the first run.
    """
    runs = {title: run for name, title in SITE_CONTENDERS.items() if (run := results.get(f"distilgpt2, {name}"))}
    rows = []
    for title, run in runs.items():
        reference = next(iter(runs.values()))["projections"]
        distance = math.dist(run["projections"], reference) / math.hypot(*reference)
        seconds = ", ".join(f"{value:.1f}" for value in run["seconds"])
        loss = f"{run['initial_loss']:.4f} to {run['loss']:.4f}"
        rows.append([title, seconds, loss, "yes" if run["sites_agree"] else "NO", f"{distance:.1g}"])
    header = ["DiLoCo", "Seconds of each round", "Held-out loss", "Sites agree", "Distance from the first row"]
    return table(header, rows) if rows else ""


def format_results(results: Mapping[str, Any]) -> str:
    """Return the tables of all sections in `results`."""
    return "\n\n".join(filter(None, (format_calls(results), format_plan(results), format_sites(results))))
