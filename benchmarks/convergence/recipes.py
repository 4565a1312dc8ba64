"""Bytes and loss of every recipe on a small language model; about 15 minutes on one core.

Writes results/recipes.json and updates the tables of docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.convergence.byte_model import RANKS, Optimisers, train
from benchmarks.convergence.recipe_optimizers import adam, dion, muon, one_bit_adam, signs, slow_adam
from benchmarks.harness.figures import machine
from benchmarks.pages.page import update_tables

RESULTS = RESULTS_DIR / "recipes.json"
STEPS = 1000


class Run(NamedTuple):
    """The settings of one training run in the results table."""

    call: str
    """The Python expression that builds the recipe or pipeline."""
    optimisers: Optimisers = adam
    steps: int = STEPS
    seed: int = 0
    ranks: int = RANKS
    mesh: bool = False
    hidden: bool = False
    """Whether the recipe applies to hidden layers only, while embeddings and the last layer are averaged densely."""


DENSE, SQRT8, INT8 = "chain(bucketize(), ring_reduce())", 'parse("sqrt8")', 'parse("int8")'
RUNS = [
    Run(DENSE),
    Run(DENSE, ranks=1),
    Run(SQRT8),
    Run(INT8),
    Run("power_sgd()"),
    Run("dion()", dion, hidden=True),
    Run("demo()", signs),
    Run("one_bit_adam(150)", one_bit_adam),
    Run("loco()"),
    Run("sdp4bit()", mesh=True),
    Run("qgz()", mesh=True),
    Run("local_sgd(10)"),
    Run("diloco(10)"),
    Run("diloco(100)"),
    Run("streaming_diloco(10)"),
    Run("muloco(10)", muon),
    Run("sparse_loco(10)"),
    Run("noloco(10)"),
    Run("choco()"),
    # SparseLoCo beside DiLoCo over 300 rounds.
    *(Run(call, slow_adam, steps=3000, seed=seed) for seed in range(3) for call in ("diloco(10)", "sparse_loco(10)")),
]


def measure(run: Run) -> dict[str, Any]:
    """Train once, and return the run's settings, loss, bytes sent and CPU time."""
    sync = eval(run.call, vars(pc) | vars(pc.recipes))
    if run.hidden:
        dense = pc.chain(pc.bucketize(), pc.ring_reduce())
        sync = pc.partition({"embedding.*": dense, "last.*": dense, "*": sync})
    start = time.process_time()
    trained = train(sync, run.optimisers, steps=run.steps, seed=run.seed, ranks=run.ranks, mesh=run.mesh)
    seconds = round(time.process_time() - start)
    metadata = {"call": run.call, "steps": run.steps, "seed": run.seed, "ranks": run.ranks}
    metadata["machine"] = {"revision": machine("machine")["revision"]}
    return metadata | {"loss": round(trained.loss, 4), "sent": round(trained.sent, 1), "processor_seconds": seconds}


def main() -> None:
    """Run the selected recipes, save the results after each run, and update the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", help="names of recipes, dense, sqrt8 or int8")
    parser.add_argument("--steps", type=int, choices=sorted({run.steps for run in RUNS}), help="only runs this long")
    parser.add_argument("--page", action="store_true", help="train nothing")
    options = parser.parse_args()
    torch.set_num_threads(1)  # matrices this small gain nothing from more
    results = {_key(each): each for each in json.loads(RESULTS.read_text())} if RESULTS.exists() else {}
    for run in [] if options.page else RUNS:
        name = {DENSE: "dense", SQRT8: "sqrt8", INT8: "int8"}.get(run.call, run.call.partition("(")[0])
        if (options.only is None or name in options.only) and options.steps in (None, run.steps):
            results[_key(run._asdict())] = row = measure(run)
            print(row, flush=True)
            RESULTS.write_text("[\n" + ",\n".join(map(json.dumps, _sort_results(results))) + "\n]\n")
    update_tables()


def _key(run: Mapping[str, Any]) -> tuple[Any, ...]:
    return (run["call"], run["steps"], run["seed"], run["ranks"])


def _sort_results(results: Mapping[tuple[Any, ...], dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the results in the order of `RUNS`, omitting runs that it does not list."""
    return [results[key] for key in (_key(run._asdict()) for run in RUNS) if key in results]


if __name__ == "__main__":
    main()
