"""Wall-clock time to a held-out loss: distilbert/distilgpt2 on 2 ranks with real compute. Shaped links need root.

Three phases, of 20 to 40 minutes each, add to results/finetune_race.json:

  tune    searches each contender's learning rate, for the lowest loss after 128 sequences. Nothing is timed.
  screen  times each contender with the data order used for tuning. One that exceeds the limit skips slower links.
  final   times the baselines and each link's fastest contender with and without ptcollect, on new data orders.

The clock starts at the first step and pauses for evaluation, which happens only when the replicas are equal.
"""

from __future__ import annotations

import argparse
import gc
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from itertools import product
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc
from benchmarks.convergence.finetune import DILOCO, download_model, evaluate, load_model, load_sequences
from benchmarks.harness.hooks import launch, read_peak_bytes, read_results, reduce_max, save_result, wrap_in_ddp

BATCH_SIZE = 2  # sequences per rank
TUNING_SEQUENCES = 128
TARGET = 3.50  # plain DDP's loss after those sequences, at a learning rate of 1e-4
FIRST_EVALUATION = 20  # batches
MAX_PROGRESS = 0.01  # loss per batch after that; spaces the evaluations
LINKS = ("1gbit", "200mbit")
FINAL_SEEDS = (1, 2, 3, 4, 5, 6)
LIMITS = {"screen": 75.0, "final": 150.0}  # seconds


class Contender(NamedTuple):
    hook: str = ""
    """One of torch's hooks."""
    pipeline: str = ""
    accumulation: int = 1
    ranks: int = 2
    links: tuple[str, ...] = LINKS


_INT4 = 'chain(error_feedback(), bucketize(), compress("int4"), ring_reduce())'
BASELINES = {
    "DDP on loopback": Contender("ddp", links=("loopback",)),
    "one rank alone": Contender(ranks=1, links=("loopback",)),
}
CONTENDERS = BASELINES | {
    "fp16 hook": Contender("fp16"),
    "fp16 hook, 2 batches a step": Contender("fp16", accumulation=2),
    "fp16 hook, 4 batches a step": Contender("fp16", accumulation=4),
    "fp16 hook, 8 batches a step": Contender("fp16", accumulation=8),
    "PowerSGD hook, rank 4": Contender("powersgd"),
    "int4 at every step": Contender(pipeline=_INT4),
    "DiLoCo, int4, every 4": Contender(pipeline=DILOCO.format(4, "int4")),
    "DiLoCo, int4": Contender(pipeline=DILOCO.format(8, "int4")),
    "DiLoCo, int2": Contender(pipeline=DILOCO.format(8, "int2")),
}
TUNED_AS = {"fp16 hook": "DDP on loopback"}  # the same updates, up to rounding


def train(contender: Contender, model: nn.Module, sequences: Tensor, rate: float) -> Iterator[int]:
    """Yield 0 after the setup, then the number of batches whenever the replicas are equal."""
    optimizer, period = torch.optim.AdamW(model.parameters(), rate, fused=True), contender.accumulation
    if contender.hook:
        model = wrap_in_ddp(model, contender.hook)
    elif contender.pipeline:
        period = pc.attach(contender.pipeline, model, optimizer).pipeline.period
    yield 0
    for number, batch in enumerate(sequences[dist.get_rank() :: contender.ranks].split(BATCH_SIZE), 1):
        steps = number % contender.accumulation == 0
        with nullcontext() if steps else model.no_sync():
            (model(batch, labels=batch).loss / contender.accumulation).backward()
        if steps:
            optimizer.step()
            optimizer.zero_grad()
        if number % period == 0:
            yield number


def search_rate(compute_loss: Callable[[float], float], start: float) -> list[tuple[float, float]]:
    """Try rates a factor of sqrt(2) apart until both neighbors of the best are worse; return (loss, rate), sorted."""
    trials: dict[int, tuple[float, float]] = {}
    best = 0
    while (index := next((i for i in (best, best - 1, best + 1) if i not in trials), None)) is not None:
        rate = start * 2 ** (index / 2)
        trials[index] = compute_loss(rate), rate
        best = min(trials, key=trials.__getitem__)
    return sorted(trials.values())


def tune(name: str) -> dict[str, Any]:
    contender, (sequences, held_out) = CONTENDERS[name], load_sequences()

    def compute_loss(rate: float) -> float:
        gc.collect()  # the previous model
        model = load_model()
        list(train(contender, model, sequences[:TUNING_SEQUENCES], rate))
        return evaluate(model, held_out)

    trials = search_rate(compute_loss, 1e-4 * math.sqrt(contender.accumulation * contender.ranks / 2))
    return {"rate": trials[0][1], "trials": trials}


def race(name: str, rate: float, seed: int, limit: float) -> dict[str, Any]:
    """Train until the target is reached, or cannot be within `limit` seconds. Seed 0 is the order used for tuning."""
    model, (sequences, held_out) = load_model(), load_sequences()
    if seed:
        sequences = sequences[torch.randperm(len(sequences), generator=torch.Generator().manual_seed(seed))]
    progress = train(CONTENDERS[name], model, sequences, rate)
    batches, seconds, curve, best_pace, due = next(progress), 0.0, [], math.inf, FIRST_EVALUATION
    dist.barrier()
    while True:
        start, before = time.perf_counter(), batches
        batches = next(progress)
        elapsed = reduce_max(time.perf_counter() - start)
        seconds, best_pace = seconds + elapsed, min(best_pace, elapsed / (batches - before))
        if not curve:  # evaluation takes memory of its own
            peak = read_peak_bytes()
        if batches >= due:
            curve.append((batches, seconds, loss := evaluate(model, held_out)))
            due = batches + math.ceil((loss - TARGET) / MAX_PROGRESS)
        reached = bool(curve) and loss <= TARGET
        # The first steps do not show the pace: PowerSGD's are uncompressed.
        lost = batches >= 4 and seconds + best_pace * (due - batches) > limit
        if reached or lost:
            return {"reached": reached, "seconds": seconds, "batches": batches, "peak_bytes": peak, "curve": curve}


def name_run(name: str, link: str, seed: int) -> str:
    return f"{name} / {link} / seed {seed}"


def select_finalists(results: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return (name, link) of the baselines, and of each link's fastest hook and pipeline, if one reached the target."""
    finalists = [(name, "loopback") for name in BASELINES]
    for link in LINKS:
        runs = {name: results[key] for name in CONTENDERS if (key := name_run(name, link, 0)) in results}
        ranking = sorted((name for name in runs if runs[name]["reached"]), key=lambda name: runs[name]["seconds"])
        for is_ours in (False, True):
            finalists += [(name, link) for name in ranking if bool(CONTENDERS[name].pipeline) == is_ours][:1]
    return finalists


def run_phase(phase: str, names: list[str], seeds: list[int]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each result with its key."""
    if phase == "tune":
        yield from ((name, launch(tune, name, ranks=CONTENDERS[name].ranks)) for name in names if name not in TUNED_AS)
        return
    results = read_results("finetune_race")

    def run(name: str, link: str, seed: int) -> dict[str, Any]:
        rate = results[TUNED_AS.get(name, name)]["rate"]
        return launch(race, name, rate, seed, LIMITS[phase], ranks=CONTENDERS[name].ranks, link=link)

    if phase == "final":
        for seed, (name, link) in product(seeds, select_finalists(results)):
            if name in names:
                yield name_run(name, link, seed), run(name, link, seed)
        return
    for name in names:
        for link in CONTENDERS[name].links:
            yield name_run(name, link, 0), (result := run(name, link, 0))
            if not result["reached"]:
                break


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    phases = ["tune", *LIMITS]
    parser.add_argument("--phases", nargs="+", choices=phases, default=phases)
    parser.add_argument("--only", nargs="+", choices=CONTENDERS, default=list(CONTENDERS), metavar="CONTENDER")
    parser.add_argument("--seeds", nargs="+", type=int, default=FINAL_SEEDS, help="data orders of the final")
    args = parser.parse_args()
    download_model()
    # Every contender reuses freed memory, as on a GPU; otherwise page faults take much of each step.
    os.environ.update(MALLOC_MMAP_MAX_="0", MALLOC_TRIM_THRESHOLD_=str(2**34), GLIBC_TUNABLES="glibc.malloc.hugetlb=1")
    for phase in args.phases:
        for key, result in run_phase(phase, args.only, args.seeds):
            print(key, result, flush=True)
            save_result("finetune_race", key, result)
