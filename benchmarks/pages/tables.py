"""The full Markdown tables of the results, made from the samples in benchmarks/results/."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from statistics import median
from typing import Any

from benchmarks.convergence.contenders import CONTENDERS as SIMULATED
from benchmarks.convergence.loss_curves import list_steps_to_target
from benchmarks.harness.hooks import read_results
from benchmarks.pages import distance
from benchmarks.pages.names import FROM_SCRATCH
from benchmarks.sync import targets
from benchmarks.sync.plan_accuracy import FLAT, HIERARCHICAL

SHAPES = {
    "model": "a transformer of 25M parameters",
    "deep": "three times as deep",
    "bfloat16": "in bfloat16",
    "channels_last": "ResNet-18's filters in channels_last",
    "adapters": "400 leaves of 24 KiB, as in LoRA",
    "tiny": "10,000 parameters",
}


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    """A table with columns of text, followed by right-aligned numbers."""
    first, *rest = (f"| {' | '.join(cells)} |" for cells in (header, *rows))
    return "\n".join([first, "|" + ":--|" * text_columns + "--:|" * (len(header) - text_columns), *rest])


def list_stages(code: str) -> str:
    """Return the code of a pipeline in backticks, without an outer `chain`."""
    return f"`{code[len('chain(') : -1] if code.startswith('chain(') else code}`"


def find_ratio(workload: str, row: str) -> str:
    """Look up the time ratio named `row` in the saved results of `fast_links`, for `workload` on 2 local ranks.

    Return the ratio as text, or "" if it was not measured.
    """
    results = read_results("fast_links")
    for scenario in ("steps", "shapes"):
        for race, seconds in zip(targets.RACES[scenario], results[scenario]["races"], strict=True):
            if (race.workload, race.link, race.ranks) == (workload, "loopback", 2) and row in race.limits:
                return f"{targets.compute_ratio(seconds, row):.2f}"
    return ""


def format_shapes() -> str:
    entries = {
        f"{entry} {name}": f'{title}, `"{name}"`'
        for entry, title in (("ddp", "DDP"), ("bare", "Plain module"))
        for name in ("dense", "sqrt8", "int8")
    }
    shapes = {name: title for name, title in SHAPES.items() if name != "tiny"}  # see `format_tiny_cost`
    rows = ([title, *(find_ratio(name, f"{entry}/ddp") for entry in entries)] for name, title in shapes.items())
    return format_table(["Model", *entries.values()], rows)


def format_tiny_cost() -> str:
    """Return a sentence with the milliseconds that the pipelines add to the tiny model's step."""
    workloads = [race.workload for race in targets.RACES["shapes"]]
    seconds = read_results("fast_links")["shapes"]["races"][workloads.index("tiny")]
    stock = 1000 * median(seconds["ddp"])
    costs = [1000 * median(samples) - stock for name, samples in seconds.items() if name != "ddp"]
    return (
        f"With {SHAPES['tiny']}, plain DDP takes {stock:.1f} ms per step, "
        f"and these pipelines add {min(costs):.1f} to {max(costs):.1f} ms."
    )


def format_steps_to_loss() -> str:
    """Tabulate the steps that each method of `loss_curves` needs to reach the target loss."""
    runs = {name: steps for name in SIMULATED if (steps := list_steps_to_target(name))}
    rows = (
        [name, f"{median(steps):.0f} ({min(steps):.0f} to {max(steps):.0f})"]
        for name, steps in sorted(runs.items(), key=lambda run: median(run[1]))
    )
    return format_table(["Method", "Steps"], rows)


def format_recipes(steps: int, omitted: Container[str] = ()) -> str:
    """Tabulate each recipe's bytes sent and loss per seed after `steps` steps, except for the recipes in `omitted`."""
    runs_by_title: dict[str, list[dict[str, Any]]] = {}
    for run in sorted(read_results("recipes"), key=lambda run: -run["sent"]):
        if run["steps"] == steps and run["call"] not in omitted:
            runs_by_title.setdefault("one rank alone" if run["ranks"] == 1 else f"`{run['call']}`", []).append(run)
    rows = [
        [title, f"{runs[0]['sent']:,.0f}", ", ".join(f"{run['loss']:.2f}" for run in runs)]
        for title, runs in runs_by_title.items()
    ]
    return format_table(["Recipe", "Bytes per rank and step", "Loss"], rows)


def format_plan_accuracy() -> str:
    results, rates = (
        read_results("plan_accuracy"),
        {"50mbit": "50 Mbit/s", "200mbit": "200 Mbit/s", "1gbit": "1 Gbit/s"},
    )
    rows = (
        [list_stages(repr(pipeline)), *(f"{100 * results[rate][name]['off']:+.1f} %" for rate in rates)]
        for name, pipeline in (FLAT | HIERARCHICAL).items()
    )
    return format_table(["Stages", *rates.values()], rows)


def format_existing_jobs(results: dict[str, Any]) -> str:
    rows = []
    for title, result in results.items():
        default = next(iter(result["runs"].values()))
        for name, run in result["runs"].items():
            size = run["bytes_per_step"]
            figures = f"{size / 1e6:.2f}", f"{size / default['bytes_per_step']:.3f}", f"{run['loss']:.4f}"
            rows.append([title if run is default else "", name, *figures])
    return format_table(["Job", "Setting", "MB per rank and step", "Relative", "Loss"], rows, text_columns=2)


TABLES = {
    "existing_jobs": lambda: format_existing_jobs(read_results("existing_jobs")),
    "long_link_plan": lambda: distance.format_plan(read_results("long_links")),
    "plan_accuracy": format_plan_accuracy,
    "shapes": format_shapes,
    "tiny_cost": format_tiny_cost,
    "steps_to_loss": format_steps_to_loss,
    "recipes": lambda: format_recipes(1000, omitted=FROM_SCRATCH),
    "long_recipes": lambda: format_recipes(3000),
}
