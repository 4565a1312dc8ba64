"""The table rows that show the results of `race`."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean

from benchmarks.convergence.race import ALONE, SEEDS, select_finalists
from benchmarks.harness.hooks import read_results


def read_finalists(field: str) -> dict[str, list[float]]:
    """Return the result `field`, one value per seed, for each method in the final phase of the `race` benchmark."""
    results = read_results("race")
    runs = {name: [results[f"{name} / seed {seed}"] for seed in SEEDS] for name in select_finalists(results)}
    if missed := [name for name in runs if not all(run["reached"] for run in runs[name])]:
        raise ValueError(f"race: {', '.join(missed)} did not reach the target; raise MAX_BATCHES and run it again")
    return {name: [run[field] for run in runs[name]] for name in runs}


def list_final_rows() -> Iterator[list[str]]:
    """Yield a table row for each method in the final phase of the `race` benchmark.

    A row holds the name, the mean batches and seconds to the target loss, and the speedup over a single rank.
    """
    batches, times = read_finalists("batches"), read_finalists("seconds")
    for name, seconds in times.items():
        spread = f"{mean(seconds):.0f} ({min(seconds):.0f} to {max(seconds):.0f})"
        yield [name, f"{mean(batches[name]):.0f}", spread, f"{mean(times[ALONE]) / mean(seconds):.2f}"]
