"""Map of the method that `plan` recommends, by model, ranks, link and compute time.

`plan` names the winner in 80 cells. In seven of them it is told how fast link and codecs are there, and then it is
measured who wins, behind the links of `distant.py`: `--measure` does that, as root, but for three cells that
`time_to_loss.py` has measured. Steps to the loss are those of `plan` in both. The table printed says what the named one
costs beside the best; results/who_wins.svg is the map.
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
from ptcollect.commands.candidates import Candidate, compare, one_rank_alone, soonest
from ptcollect.foundation.plotting import figure
from ptcollect.foundation.sizes import parse_count
from ptcollect.interpreters.planning.shapes import of_size

RESULTS = RESULTS_DIR / "who_wins.json"
CONTENDERS = {
    # What plan calls it: what time_to_loss does, and in the legend.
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
    """Where training happens."""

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
"""Measured here."""


def described(link: str, ranks: int) -> pc.Link:
    """A link as one knows it before anything is measured."""
    rates = [["20mbit" if source == ranks - 1 else "200mbit"] * ranks for source in range(ranks)]
    return {
        "home": pc.Link("20mbit", "40ms"),
        "mixed": pc.Link(rates, "5ms"),
        "office": pc.Link("200mbit", "5ms"),
        "campus": pc.Link("1gbit", "0.2ms"),
        "loopback": pc.Link("10gbit", "50us"),
    }[link]


def planned(model: str, ranks: int, link: str, found: Mapping[str, Any] | None = None) -> list[Candidate]:
    """What `plan` says of all contenders: on the link as described, or as `on_rank` has found it."""
    chosen = [(name, read_pipeline(name)) for name in CONTENDERS if name != "one rank alone"]
    between, speed = (pc.Link(**found["link"]), found["codec_speed"]) if found else (described(link, ranks), None)
    rows = compare(chosen, parse_count(model, "model"), world=ranks, link=between, codec_speed=speed, warn=False)
    return [*rows, one_rank_alone(ranks)]


def on_rank(out: Path) -> None:
    """Measure what a plan rests on, as `plan_accuracy.py` does: all neighbours and all codecs at once."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, n = dist.get_rank(), dist.get_world_size()
    around = (rank + 1) % n, (rank - 1) % n
    link = measure_link(*around)
    speed = measure_codecs(*around, 0.1 * link["bandwidth"], (pc.codecs.bf16(), pc.codecs.int8(), SPARSE))
    if rank == 0:
        out.write_text(json.dumps({"link": link, "codec_speed": speed}))
    dist.barrier()
    dist.destroy_process_group()


def measure(cell: Cell, machine: Mapping[str, Any]) -> dict[str, list[float]]:
    """Seconds a step beyond its own compute, of those that come to the loss in three times the best one's time."""
    totals = {row.name: row.time_to_loss(cell.compute) for row in planned(*cell[:3], machine)}
    names = [CONTENDERS[name][0] for name, total in totals.items() if total <= 3 * min(totals.values())]
    return on_all(cell.link, cell.ranks, cell.model, f"{cell.compute:g}", *names)


def on_all(link: str, ranks: int, *what: str) -> Any:
    """Run this file on all ranks behind a link, and read what the first one writes."""
    out = RESULTS.with_suffix(".new")
    with network(ranks, BEHIND[link]) as net:
        command = [sys.executable, "-W", "ignore", "-m", __spec__.name, "--rank", str(out), *what]
        net.run(command, 900)
    found = json.loads(out.read_text())
    out.unlink()
    return found


def measured() -> dict[Cell, Mapping[str, list[float]]]:
    """Seconds a step beyond its own compute, by cell and contender."""
    of_four = json.loads(OF_FOUR.read_text())
    found = {Cell("1M", 4, link, STEP_COMPUTE): of_four[link] for link in MEASURED_LINKS}
    return found | {Cell(*cell): seconds for cell, seconds in json.loads(RESULTS.read_text())["cells"]}


def cost_of_the_named(cell: Cell, rows: list[Candidate], seconds: Mapping[str, list[float]]) -> tuple[str, str, float]:
    """Whom `plan` names, who wins, and how many times as long the first one takes."""
    totals = {
        row.name: row.steps * (cell.compute + statistics.median(seconds[timed]))
        for row in rows
        if (timed := CONTENDERS[row.name][0]) in seconds and row.steps is not None
    }
    named, best = soonest(rows, cell.compute).name, min(totals, key=totals.__getitem__)
    return named, best, totals[named] / totals[best]


def draw(winners: Mapping[Cell, str], right: Mapping[Cell, bool], path: Path) -> None:
    """A square for each cell in the colour of its winner; measured ones have a dot, or a cross where it is wrong."""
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
    """Plan 80 cells, compare seven with measurement, and draw."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--measure", action="store_true", help="measure the cells that time_to_loss.py does not")
    parser.add_argument("--rank", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank:
        out, *what = options.rank
        if not what:
            return on_rank(Path(out))
        model, compute, *names = what
        torch.manual_seed(0)
        start = [torch.randn(tuple(shape)) for shape in of_size(model).values()]
        return rank_main(float(compute), names, Path(out), start)
    if options.measure:
        where = dict.fromkeys(
            [*((link, 4) for link in MEASURED_LINKS), *((cell.link, cell.ranks) for cell in ELSEWHERE)]
        )
        machines = {f"{link} {ranks}": on_all(link, ranks) for link, ranks in where}
        cells = [(cell, measure(cell, machines[f"{cell.link} {cell.ranks}"])) for cell in ELSEWHERE]
        RESULTS.write_text(json.dumps({"machines": machines, "cells": cells}, indent=1) + "\n")
    places = list(product(MODELS, RANKS, PLACES))
    with ProcessPoolExecutor() as pool:
        rows = dict(zip(places, pool.map(planned, *zip(*places, strict=True)), strict=True))
    winners = {Cell(*place, compute): soonest(rows[place], compute).name for place in places for compute in COMPUTE}
    right, machines = {}, json.loads(RESULTS.read_text())["machines"]
    for cell, seconds in measured().items():
        machine = machines[f"{cell.link} {cell.ranks}"]
        named, best, ratio = cost_of_the_named(cell, planned(*cell[:3], machine), seconds)
        winners[cell] = named
        right[cell] = ratio <= 1.1  # below that `plan` does not care either
        print(f"{' '.join(map(str, cell)):25} named: {named:15} best: {best:15} {ratio:.2f} times as long")
    print(f"the winner, or within a tenth of it, in {sum(right.values())} of {len(right)}")
    draw(winners, right, RESULTS_DIR / "who_wins.svg")
    return None


if __name__ == "__main__":
    main()
