"""Map of the method that `plan` recommends, by model, ranks, link and compute time.

`plan` predicts the fastest method for 80 configurations (cells). For seven of them it is given measured link and codec
speeds, and its choice is checked against step times measured over the links of `distant.py`. `--measure` takes those
measurements, as root, except for the three cells that `time_to_loss.py` covers. Prediction and measurement both use the
steps to the target loss that `plan` estimates. The printed table gives the time of the recommended method relative to
the fastest; results/who_wins.svg is the map.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.convergence.time_to_loss import COMPUTE as STEP_COMPUTE
from benchmarks.convergence.time_to_loss import MEASURED_LINKS, rank_main
from benchmarks.convergence.time_to_loss import RESULTS as OF_FOUR
from benchmarks.harness.distant import LINKS, Distant, network
from benchmarks.sync.plan_accuracy import measure_codecs, measure_link
from ptcollect.commands.arguments import read_pipeline
from ptcollect.commands.candidates import Candidate, compare, one_rank_alone, recommend_candidate
from ptcollect.foundation.plotting import figure
from ptcollect.foundation.sizes import parse_count
from ptcollect.interpreters.planning.shapes import build_transformer_shapes

RESULTS = RESULTS_DIR / "who_wins.json"
CONTENDERS = {
    # Name in `plan` -> (name in time_to_loss, title in the legend).
    "dense": ("DDP float32", "plain DDP"),
    "bf16": ("DDP float16", "DDP in 16 bits"),
    "int8": ("int8 at every step", "int8 at every step"),
    "low_rank": ("PowerSGD 4", "PowerSGD, rank 4"),
    "rounds": ("DiLoCo 20, int8", "DiLoCo, every 20 steps, int8"),
    "sparse_rounds": ("SparseLoCo 10", "SparseLoCo, every 10 steps"),
    "one rank alone": ("one rank alone", "one rank alone"),
}
SPARSE = pc.codecs.topk(1 / 16, chunk=4096, values="int2")
BEHIND = {**LINKS, "campus": Distant("1gbit", about="1 Gbit/s")}


class Cell(NamedTuple):
    """One training configuration on the map: model size, world size, link and compute time."""

    model: str
    ranks: int
    link: str
    compute: float
    """Seconds that a rank computes in a step."""


MODELS, RANKS, COMPUTE = ("1M", "10M"), (2, 4, 8, 16), (0.05, 0.2)
RATES = {
    "home": "20 Mbit/s",
    "mixed": "200 Mbit/s,\none at 20",
    "office": "200 Mbit/s",
    "campus": "1 Gbit/s",
    "loopback": "loopback",
}
PLACES = tuple(RATES)
ELSEWHERE = (
    Cell("1M", 8, "home", 0.2),
    Cell("1M", 2, "office", 0.05),
    Cell("10M", 4, "office", 0.2),
    Cell("1M", 4, "campus", 0.05),
)
"""The cells that `--measure` times, in addition to those of `time_to_loss.py`."""


def build_nominal_link(link: str, ranks: int) -> pc.Link:
    """Return the named link with its nominal bandwidth and latency."""
    rates = [["20mbit" if source == ranks - 1 else "200mbit"] * ranks for source in range(ranks)]
    return {
        "home": pc.Link("20mbit", "40ms"),
        "mixed": pc.Link(rates, "5ms"),
        "office": pc.Link("200mbit", "5ms"),
        "campus": pc.Link("1gbit", "0.2ms"),
        "loopback": pc.Link("10gbit", "50us"),
    }[link]


def plan_contenders(model: str, ranks: int, link: str, found: Mapping[str, Any] | None = None) -> list[Candidate]:
    """Return the predictions of `plan` for all compared synchronization methods.

    `found` holds measured link and codec speeds. If it is None, the link's nominal bandwidth and latency are used.
    """
    chosen = [(name, read_pipeline(name)) for name in CONTENDERS if name != "one rank alone"]
    link_model, speed = (
        (pc.Link(**found["link"]), found["codec_speed"]) if found else (build_nominal_link(link, ranks), None)
    )
    rows = compare(chosen, parse_count(model, "model"), world=ranks, link=link_model, codec_speed=speed, warn=False)
    return [*rows, one_rank_alone(ranks)]


def on_rank(out: Path) -> None:
    """Measure the link and codec speeds for `plan` on all ranks at once, as `plan_accuracy.py` does."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, n = dist.get_rank(), dist.get_world_size()
    neighbors = (rank + 1) % n, (rank - 1) % n
    link = measure_link(*neighbors)
    speed = measure_codecs(*neighbors, 0.1 * link["bandwidth"], (pc.codecs.bf16(), pc.codecs.int8(), SPARSE))
    if rank == 0:
        out.write_text(json.dumps({"link": link, "codec_speed": speed}))
    dist.barrier()
    dist.destroy_process_group()


def measure(cell: Cell, machine: Mapping[str, Any]) -> dict[str, list[float]]:
    """Measure the per-step overhead of the synchronization methods in the training configuration `cell`.

    A method is skipped if its predicted time to the target loss is more than 3 times that of the best method.
    """
    totals = {row.name: row.time_to_loss(cell.compute) for row in plan_contenders(*cell[:3], machine)}
    names = [CONTENDERS[name][0] for name, total in totals.items() if total <= 3 * min(totals.values())]
    return run_on_ranks(cell.link, cell.ranks, cell.model, f"{cell.compute:g}", *names)


def run_on_ranks(link: str, ranks: int, *what: str) -> Any:
    """Run this module on all ranks over an emulated link, and return the results that rank 0 writes."""
    out = RESULTS.with_suffix(".new")
    with network(ranks, BEHIND[link]) as net:
        command = [sys.executable, "-W", "ignore", "-m", __spec__.name, "--rank", str(out), *what]
        net.run(command, 900)
    results = json.loads(out.read_text())
    out.unlink()
    return results


def read_measurements() -> dict[Cell, Mapping[str, list[float]]]:
    """Return the saved seconds per step in excess of the compute time, by cell and method."""
    of_four = json.loads(OF_FOUR.read_text())
    results = {Cell("1M", 4, link, STEP_COMPUTE): of_four[link] for link in MEASURED_LINKS}
    return results | {Cell(*cell): seconds for cell, seconds in json.loads(RESULTS.read_text())["cells"]}


def evaluate_recommendation(
    cell: Cell, rows: list[Candidate], seconds: Mapping[str, list[float]]
) -> tuple[str, str, float]:
    """Return the method that `plan` recommends, the fastest measured method, and the ratio of their times to loss."""
    totals = {
        row.name: row.steps * (cell.compute + statistics.median(seconds[timed]))
        for row in rows
        if (timed := CONTENDERS[row.name][0]) in seconds and row.steps is not None
    }
    recommended, best = recommend_candidate(rows, cell.compute).name, min(totals, key=totals.__getitem__)
    return recommended, best, totals[recommended] / totals[best]


def draw(winners: Mapping[Cell, str], right: Mapping[Cell, bool], path: Path) -> None:
    """Plot each cell in its recommended method's color; mark measured cells with a dot, or a cross if mispredicted."""
    from matplotlib.colors import ListedColormap
    from matplotlib.patches import Patch

    colours = dict(
        zip(
            CONTENDERS,
            ("tab:gray", "silver", "tab:purple", "tab:green", "tab:blue", "tab:cyan", "tab:orange"),
            strict=True,
        )
    )
    rows, columns = list(product(MODELS, RANKS)), list(product(PLACES, COMPUTE))
    names = [[winners[Cell(*row, *column)] for column in columns] for row in rows]
    picture = figure(9, 4)
    axes = picture.subplots()
    numbers = [[list(CONTENDERS).index(name) for name in line] for line in names]
    axes.imshow(numbers, cmap=ListedColormap([*colours.values()]), vmin=-0.5, vmax=len(colours) - 0.5, aspect="auto")
    for cell, good in right.items():
        place = columns.index((cell.link, cell.compute)), rows.index((cell.model, cell.ranks))
        axes.text(*place, "●" if good else "✗", ha="center", va="center", color="white")
    axes.set_xticks(
        range(len(columns)), [f"{RATES[link]}\n{1000 * compute:g} ms" for link, compute in columns], fontsize=8
    )
    axes.set_yticks(range(len(rows)), [f"{model} parameters, {n} ranks" for model, n in rows])
    axes.set_xticks([i - 0.5 for i in range(1, len(columns))], minor=True)
    axes.set_yticks([i - 0.5 for i in range(1, len(rows))], minor=True)
    axes.set_xlabel("link, and compute time per step")
    axes.grid(which="minor", color="white")
    axes.tick_params(which="minor", length=0)
    used = {name for line in names for name in line}
    legend = [Patch(color=colours[name], label=title) for name, (_, title) in CONTENDERS.items() if name in used]
    picture.legend(handles=legend, loc="outside lower center", ncols=3, frameon=False)
    picture.savefig(path)


def main() -> None:
    """Predict the fastest method for 80 configurations, check seven against measurements, and draw the map."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--measure", action="store_true", help="measure the cells that time_to_loss.py does not")
    parser.add_argument("--rank", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank:
        out, *arguments = options.rank
        if not arguments:
            return on_rank(Path(out))
        model, compute, *names = arguments
        torch.manual_seed(0)
        start = [torch.randn(tuple(shape)) for shape in build_transformer_shapes(model).values()]
        return rank_main(float(compute), names, Path(out), start)
    if options.measure:
        networks = dict.fromkeys(
            [*((link, 4) for link in MEASURED_LINKS), *((cell.link, cell.ranks) for cell in ELSEWHERE)]
        )
        machines = {f"{link} {ranks}": run_on_ranks(link, ranks) for link, ranks in networks}
        cells = [(cell, measure(cell, machines[f"{cell.link} {cell.ranks}"])) for cell in ELSEWHERE]
        RESULTS.write_text(json.dumps({"machines": machines, "cells": cells}, indent=1) + "\n")
    places = list(product(MODELS, RANKS, PLACES))
    with ProcessPoolExecutor() as pool:
        rows = dict(zip(places, pool.map(plan_contenders, *zip(*places, strict=True)), strict=True))
    winners = {
        Cell(*place, compute): recommend_candidate(rows[place], compute).name for place in places for compute in COMPUTE
    }
    right, machines = {}, json.loads(RESULTS.read_text())["machines"]
    for cell, seconds in read_measurements().items():
        machine = machines[f"{cell.link} {cell.ranks}"]
        recommended, best, ratio = evaluate_recommendation(cell, plan_contenders(*cell[:3], machine), seconds)
        winners[cell] = recommended
        right[cell] = ratio <= 1.1  # `plan` also ignores smaller differences
        print(f"{' '.join(map(str, cell)):25} named: {recommended:15} best: {best:15} {ratio:.2f} times as long")
    print(f"the winner, or within a tenth of it, in {sum(right.values())} of {len(right)}")
    draw(winners, right, RESULTS_DIR / "who_wins.svg")
    return None


if __name__ == "__main__":
    main()
