"""Wall-clock time to a held-out loss: distilbert/distilgpt2 on 2 ranks with real compute. Shaped links need root.

The target is the loss that plain DDP reaches in 32 batches, at the best of the learning rates 1e-4, 2e-4 and 4e-4.
The clock starts at the first step and pauses for evaluation, every 4 batches from the 24th, when the replicas are
equal. A contender stops once it cannot finish within `--limit` seconds. Results go to results/finetune_race.json.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc
from benchmarks.convergence.finetune import download_model, evaluate, load_model, load_sequences
from benchmarks.harness.hooks import launch, reduce_max, save_result, wrap_in_ddp

BATCH_SIZE = 2  # sequences per rank
TARGET = 3.50
FIRST_EVALUATION = 24  # batches


class Contender(NamedTuple):
    hook: str = ""
    """One of torch's hooks."""
    pipeline: str = ""
    accumulation: int = 1
    ranks: int = 2
    links: tuple[str, ...] = ("1gbit", "200mbit")


_ROUNDS = "chain(diloco({}, outer=sgd()), error_feedback(), bucketize(), compress({}), all_gather_avg())"
CONTENDERS = {
    "DDP": Contender("ddp", links=("loopback",)),
    "DiLoCo, int2": Contender(pipeline=_ROUNDS.format(8, '"int2"')),
    "DiLoCo, int4": Contender(pipeline=_ROUNDS.format(8, '"int4"')),
    "power_sgd": Contender(pipeline="recipes.power_sgd(4)"),
    "int4": Contender(pipeline='chain(error_feedback(), bucketize(), compress("int4"), ring_reduce())'),
    "one rank alone": Contender(ranks=1, links=("loopback",)),
    "DDP, PowerSGD hook": Contender("powersgd"),
    "DDP, fp16 hook": Contender("fp16"),
    "DDP, fp16 hook, 4 batches a step": Contender("fp16", accumulation=4),
}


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


def race(name: str, rate: float, limit: float) -> dict[str, Any]:
    model, (sequences, held_out) = load_model(), load_sequences()
    progress = train(CONTENDERS[name], model, sequences, rate)
    batches, seconds, curve, best_pace = next(progress), 0.0, [], math.inf
    dist.barrier()
    while True:
        start, before = time.perf_counter(), batches
        batches = next(progress)
        elapsed = reduce_max(time.perf_counter() - start)
        seconds, best_pace = seconds + elapsed, min(best_pace, elapsed / (batches - before))
        if not curve:  # evaluation takes memory of its own
            peak = reduce_max(1024 * int(re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[1]))
        if batches >= FIRST_EVALUATION and batches % 4 == 0:
            curve.append((batches, seconds, evaluate(model, held_out)))
        reached = bool(curve) and curve[-1][2] <= TARGET
        # The first steps do not show the pace: PowerSGD's are uncompressed.
        lost = batches >= 4 and seconds + best_pace * max(FIRST_EVALUATION - batches, 0) > limit
        if reached or lost:
            return {"reached": reached, "seconds": seconds, "batches": batches, "peak_bytes": peak, "curve": curve}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CONTENDERS, default=CONTENDERS)
    parser.add_argument("--links", nargs="+", help="rates as tc writes them, or loopback")
    parser.add_argument("--rate", type=float, default=1e-4, help="learning rate; times the root of the accumulation")
    parser.add_argument("--limit", type=float, default=75.0, help="seconds")
    args = parser.parse_args()
    download_model()
    # Every contender reuses freed memory, as on a GPU; otherwise page faults take much of each step.
    os.environ.update(MALLOC_MMAP_MAX_="0", MALLOC_TRIM_THRESHOLD_=str(2**34))
    for name in args.only:
        contender = CONTENDERS[name]
        rate = args.rate * math.sqrt(contender.accumulation)
        for link in args.links or contender.links:
            result = launch(race, name, rate, args.limit, ranks=contender.ranks, link=link)
            print(key := f"{name} on {link} at {rate}", result, flush=True)
            save_result("finetune_race", key, result | contender._asdict() | {"limit": args.limit})
