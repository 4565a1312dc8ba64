"""Wall-clock time to train a 1M-parameter transformer to a held-out loss, on 2 ranks at 100 Mbit/s; needs root.

Training starts from scratch. Three phases add to results/race.json:

  tune    searches each contender's learning rate, for the fewest batches to the target. Nothing is timed.
  screen  times a few batches of each contender across the link, which ranks them.
  final   times one rank alone, plain DDP, and the fastest hook, local SGD and pipeline, with new seeds.

The first takes about 50 minutes, and the last 30. A seed sets the initial weights and the data order.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterator, Mapping
from itertools import product
from typing import Any

from benchmarks.convergence.race_training import INTERVAL, Contender, train_to_target
from benchmarks.harness.hooks import launch, read_results, save_result

LINK = "100mbit"
SEEDS = (1, 2, 3)  # tuning and screening use 0
FIRST_RATE = 2e-3
MAX_BATCHES = 1600
PERIODS = (5, 10, 20)  # batches between two rounds
ALONE, DDP = "one rank alone", "plain DDP"
CONTENDERS = {
    ALONE: Contender(),
    DDP: Contender("ddp"),
    "torch's fp16 hook": Contender("fp16"),
    "torch's fp16 hook, accumulating 4": Contender("fp16", accumulation=4),
    "torch's PowerSGD hook, rank 4": Contender("powersgd"),
    **{f"torch's local SGD, every {period}": Contender(averaging_period=period) for period in PERIODS},
    '`"int4"`': Contender(pipeline="int4"),
    **{f'`"recipes.diloco({period})"`': Contender(pipeline=f"recipes.diloco({period})") for period in PERIODS},
}
TUNED_AS = {"torch's fp16 hook": DDP}  # the same updates, up to rounding


def search_rate(compute_cost: Callable[[float], Any], start: float) -> list[tuple[Any, float]]:
    """Search for the learning rate with the lowest cost, and return all (cost, rate) trials, best first.

    The search begins at `start`, and halves or doubles the rate until both neighbors of the best rate are worse.
    """
    trials: dict[int, tuple[Any, float]] = {}
    best = 0
    while (index := next((i for i in (best, best - 1, best + 1) if i not in trials), None)) is not None:
        rate = start * 2**index
        trials[index] = compute_cost(rate), rate
        best = min(trials, key=trials.__getitem__)
    return sorted(trials.values())


def run(name: str, rate: float, seed: int, max_batches: int, link: str = LINK) -> dict[str, Any]:
    contender = CONTENDERS[name]
    link = link if contender.ranks > 1 else "loopback"
    return launch(train_to_target, contender, rate, seed, max_batches, ranks=contender.ranks, link=link)


def tune(name: str) -> dict[str, Any]:
    fewest = MAX_BATCHES

    def compute_cost(rate: float) -> tuple[float, float]:
        """Train at learning rate `rate`; return the number of batches to the target loss, and the last loss.

        A run that needs more batches than the best run so far is stopped, and its count is infinite.
        """
        nonlocal fewest
        result = run(name, rate, 0, fewest, "loopback")
        fewest = result["batches"]
        return fewest if result["reached"] else math.inf, result["curve"][-1][-1]

    trials = search_rate(compute_cost, FIRST_RATE)
    (batches, _), rate = trials[0]
    return {"rate": rate, "batches": batches, "trials": trials}


def screen(name: str, tuned: Mapping[str, Any]) -> dict[str, Any]:
    """Estimate the time to the target loss from a short run, omitting the first batches (PowerSGD's warm-up)."""
    first, *_, last = run(name, tuned["rate"], 0, 4 * INTERVAL)["curve"]
    pace = (last[1] - first[1]) / (last[0] - first[0])
    return {"seconds_per_batch": pace, "seconds": pace * tuned["batches"]}


def select_finalists(results: Mapping[str, Any]) -> list[str]:
    """Return the two baselines, and the torch hook, local SGD and pipeline that were fastest in the screening phase."""
    ranking = sorted(CONTENDERS.keys() - {ALONE, DDP}, key=lambda name: results[f"{name} / screen"]["seconds"])
    kinds = ("hook", "averaging_period", "pipeline")
    return [ALONE, DDP, *(next(name for name in ranking if getattr(CONTENDERS[name], kind)) for kind in kinds)]


def read_tuned(name: str) -> dict[str, Any]:
    return read_results("race")[f"{TUNED_AS.get(name, name)} / tune"]


def run_phase(phase: str, names: list[str], seeds: list[int]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Run one phase for the named contenders, and yield each result with its key in results/race.json."""
    if phase == "final":
        for seed, name in product(seeds, select_finalists(read_results("race"))):
            if name in names:
                yield f"{name} / seed {seed}", run(name, read_tuned(name)["rate"], seed, MAX_BATCHES)
        return
    for name in names:
        if phase == "screen":
            yield f"{name} / screen", screen(name, read_tuned(name))
        elif name not in TUNED_AS:
            yield f"{name} / tune", tune(name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    phases = ["tune", "screen", "final"]
    parser.add_argument("--phases", nargs="+", choices=phases, default=phases)
    parser.add_argument("--only", nargs="+", choices=CONTENDERS, default=list(CONTENDERS), metavar="CONTENDER")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS, help="those of the final")
    args = parser.parse_args()
    for phase in args.phases:
        for key, result in run_phase(phase, args.only, args.seeds):
            print(key, result, flush=True)
            save_result("race", key, result)
