"""The full Markdown tables of the results, made from the samples in benchmarks/results/."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from statistics import median
from typing import Any

from benchmarks.convergence.contenders import CONTENDERS as SIMULATED
from benchmarks.convergence.time_to_loss import list_steps_to_target
from benchmarks.harness.figures import Results, byte_size, ratio
from benchmarks.harness.hooks import PIPELINES, TORCH_HOOKS, read_results
from benchmarks.pages import distance
from benchmarks.pages.names import FROM_SCRATCH
from benchmarks.pages.race import list_screening_rows
from benchmarks.sync import targets
from benchmarks.sync.plan_accuracy import FLAT, HIERARCHICAL

STEP_SCENARIOS = {
    "2500mbit": "2.5 Gbit/s",
    "1gbit": "1 Gbit/s",
    "4ranks": "Loopback, 4 ranks",
    "2threads": "Loopback, 2 threads",
}
SHAPES = {
    "model": "a transformer of 25M parameters",
    "deep": "three times as deep",
    "bfloat16": "in bfloat16",
    "channels_last": "ResNet-18's filters in channels_last",
    "adapters": "400 leaves of 24 KiB, as in LoRA",
    "tiny": "10,000 parameters",
}
RATES = {"loopback": "Loopback", "1gbit": "1 Gbit/s", "200mbit": "200 Mbit/s"}


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    """A table with columns of text, followed by right-aligned numbers."""
    first, *rest = (f"| {' | '.join(cells)} |" for cells in (header, *rows))
    return "\n".join([first, "|" + ":--|" * text_columns + "--:|" * (len(header) - text_columns), *rest])


def list_stages(code: str) -> str:
    """Return the code of a pipeline in backticks, without an outer `chain`."""
    return f"`{code[len('chain(') : -1] if code.startswith('chain(') else code}`"


def describe_hook(hook: str) -> str:
    return TORCH_HOOKS.get(hook) or list_stages(repr(PIPELINES[hook]))


def format_training_step() -> str:
    results, rows = read_results("fast_links"), []
    for hook in (*TORCH_HOOKS, *PIPELINES):
        cells = []
        for seconds in (results[scenario]["seconds"] for scenario in STEP_SCENARIOS):
            if hook == "ddp":
                cells.append(f"{1000 * median(seconds[hook]):.0f} ms")
            else:
                cells.append(f"{ratio(seconds[hook], seconds['ddp']).median:.2f}")
        rows.append([describe_hook(hook), *cells, f"{results['memory']['above_ddp'][hook]:.2f}"])
    return format_table(["Hook", *STEP_SCENARIOS.values(), "Memory"], rows)


def format_codecs() -> str:
    seconds = read_results("fast_links")["codecs"]["seconds"]
    copies = {name: ratio(samples, seconds["copy"]).median for name, samples in seconds.items() if name != "copy"}
    return format_table(
        ["Encoder", "Copies"], ([f"`{name}`", f"{copies[name]:.2f}"] for name in sorted(copies, key=copies.get))
    )


def find_ratio(workload: str, row: str) -> str:
    """Look up the time ratio named `row` in the saved results of `fast_links`, for `workload` on 2 local ranks.

    Return the ratio as text, or "" if it was not measured.
    """
    results = read_results("fast_links")
    for scenario, races in targets.RACES.items():
        for race, seconds in zip(races, results[scenario]["races"], strict=True):
            if (race.workload, race.link, race.ranks) == (workload, "loopback", 2) and row in race.limits:
                return f"{targets.compute_ratio(seconds, row):.2f}"
    return ""


def format_shapes() -> str:
    entries = {
        f"{entry} {name}": f'{title}, `"{name}"`'
        for entry, title in (("ddp", "DDP"), ("bare", "Plain module"))
        for name in ("dense", "sqrt8", "int8")
    }
    rows = ([title, *(find_ratio(name, f"{entry}/ddp") for entry in entries)] for name, title in SHAPES.items())
    return format_table(["Model", *entries.values()], rows)


def format_calls() -> str:
    sizes = {"small": "4 KiB", "medium": "1 MiB", "large": "100 MB", "model": "101 MB in 96 leaves"}
    rows = (
        [title, *(find_ratio(name, f"call {each}/all_reduce") for each in ("dense", "int8"))]
        for name, title in sizes.items()
    )
    return format_table(["Gradients", "`dense`", "`int8`"], rows)


def format_recipe_costs() -> str:
    names = ("int8", "int2", "fp4", "diloco", "low_rank", "topk", "fp8", "sparse_loco", "choco", "demo")
    copies = [f"{float(find_ratio('few_layers', f'call {name}/copy')):.1f}" for name in names]
    return format_table(["Pipeline", *(f"`{name}`" for name in names)], [["Copies", *copies]])


def format_device_work() -> str:
    rows = (
        [
            TORCH_HOOKS.get(name, name.replace("+triton", ", Triton")),
            str(row["syncs"]),
            f"{row['launches']:,}",
            f"{row['traffic']:.1f}",
        ]
        for name, row in read_results("device_work").items()
    )
    return format_table(["Hook", "Host waits", "Launches", "Memory traffic"], rows)


def format_collectives() -> str:
    results, rows = Results.from_json(read_results("collectives")), []
    for size in (2**12, 2**25):
        for key in ("ring", "auto"):
            pairs = [[results.find("sizes", link, 4, size, k).samples for k in (key, "all_reduce")] for link in RATES]
            rows.append([f"`{key}_reduce()`, {byte_size(size)}", *(f"{ratio(*pair).median:.2f}" for pair in pairs)])
    return format_table(["Reducer", *RATES.values()], rows)


def format_hierarchical() -> str:
    results = Results.from_json(read_results("collectives"))
    runs = [results.find("hierarchical", "100mbit", 4, 0, key) for key in ("flat", "dense", "int8")]
    return format_table(["Pipeline", "Seconds"], ([f"`{run.title}`", f"{run.median:.2f}"] for run in runs))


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


def format_shards() -> str:
    results, rows = read_results("shards"), []
    for name in ("stock", "bf16", "int8 / int8", "int4 / int8"):
        times = [f"{1000 * median(results[link][name]['seconds']):,.0f} ms" for link in ("1gbit", "loopback")]
        losses = [f"{run[name]:.3f}" for key, run in results.items() if key.startswith("loss") and name in run]
        rows.append([name, f"{median(results['1gbit'][name]['bytes']) / 1e6:.1f}", *times, ", ".join(losses)])
    return format_table(["Gradients / weights", "MB per rank", "1 Gbit/s", "Loopback", "Loss"], rows)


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


def format_virtual_ranks() -> str:
    rows = (
        [
            *(list_stages(row["pipeline"]), f"{row['ranks']:,}", f"{1000 * row['seconds']:,.1f}"),
            *(f"{row[key]:,.1f}" for key in ("times_by_hand", "floors")),
        ]
        for row in read_results("virtual_ranks")["vmap"]
    )
    return format_table(["Stages", "Ranks", "Median ms", "Relative to batched code", "Relative to a plain mean"], rows)


def format_round_memory() -> str:
    rows = (
        ["`{}`, {}".format(*case.rsplit(", ", 1)), *(f"{models:.2f}" for models in row.values())]
        for case, row in read_results("rounds_at_size")["memory"].items()
    )
    return format_table(["Pipeline and model", "State", "Peak", "Peak by `plan`"], rows)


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
    "race_screening": lambda: format_table(
        ["Contender", "Learning rate", "Steps", "Milliseconds per step", "Estimated seconds"], list_screening_rows()
    ),
    "long_link_calls": lambda: distance.format_calls(read_results("long_links")),
    "long_link_plan": lambda: distance.format_plan(read_results("long_links")),
    "plan_accuracy": format_plan_accuracy,
    "virtual_ranks": format_virtual_ranks,
    "round_memory": format_round_memory,
    "training_step": format_training_step,
    "codecs": format_codecs,
    "shapes": format_shapes,
    "calls": format_calls,
    "recipe_costs": format_recipe_costs,
    "device_work": format_device_work,
    "collectives": format_collectives,
    "hierarchical": format_hierarchical,
    "steps_to_loss": format_steps_to_loss,
    "recipes": lambda: format_recipes(1000, omitted=FROM_SCRATCH),
    "long_recipes": lambda: format_recipes(3000),
}
