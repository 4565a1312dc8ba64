"""The table rows that show the results of `finetune_race`."""

from __future__ import annotations

import math
from collections.abc import Iterator
from statistics import mean
from typing import Any

from benchmarks.convergence.finetune_race import (
    BASELINES,
    CONTENDERS,
    FINAL_SEEDS,
    LIMITS,
    LINKS,
    TUNED_AS,
    name_run,
    select_finalists,
)
from benchmarks.harness.hooks import read_results


def format_seconds(run: dict[str, Any] | None, phase: str) -> str:
    return f"{run['seconds']:.0f}" if run and run["reached"] else f"over {LIMITS[phase]:.0f}"


def list_screening_rows() -> Iterator[list[str]]:
    """Yield each contender's name and code, learning rate, seconds on each link, and peak gigabytes."""
    results = read_results("finetune_race")
    for name, contender in CONTENDERS.items():
        runs = [results.get(name_run(name, "loopback" if name in BASELINES else link, 0)) for link in LINKS]
        yield [
            f"{name}<br>`{contender.pipeline}`" if contender.pipeline else name,
            f"{results[TUNED_AS.get(name, name)]['rate']:.1e}".replace("e-0", "e-"),
            *(format_seconds(run, "screen") for run in runs),
            f"{max(run['peak_bytes'] for run in runs if run) / 1e9:.1f}",
        ]


def list_final_rows(link_titles: dict[str, str]) -> Iterator[list[str]]:
    """Yield each finalist's name, batches and seconds by data order, mean seconds, and speed relative to DDP."""
    results = read_results("finetune_race")
    reference = mean(results[name_run("DDP on loopback", "loopback", seed)]["seconds"] for seed in FINAL_SEEDS)
    for name, link in select_finalists(results):
        runs = [results[name_run(name, link, seed)] for seed in FINAL_SEEDS]
        seconds = mean(run["seconds"] if run["reached"] else math.inf for run in runs)
        yield [
            name if name in BASELINES else f"{name}, at {link_titles[link]}",
            ", ".join(str(run["batches"]) for run in runs),
            ", ".join(format_seconds(run, "final") for run in runs),
            f"{seconds:.0f}",
            f"{reference / seconds:.2f}",
        ]
