"""Count the further steps that early micro-batches need to reach the loss of uncompressed training.

Two real ranks run the loop of examples/overlap_accumulation.py, with 8 micro-batches of one sequence per step. The
small Llama, the text and the method are those of `further_steps`, under AdamW. Without early micro-batches, the loop
takes the same steps as `attach`. Each learning rate has its own dense run as the target. A seed takes about five
minutes of one core, which need not be idle.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator
from itertools import product
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import ptcollect as pc
from benchmarks.convergence import further_steps
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import launch, save_result
from examples.overlap_accumulation import OverlappedLoop

MICRO_BATCHES = 8
STUDY = further_steps.Study("AdamW, 0.17M", "AdamW", width=64, vocabulary=512, dense_steps=400, seeds=5)
LEARNING_RATES = (0.002, 0.0005)
"""That of `further_steps`, and a cautious one."""
EVALUATED_STEPS = range(STUDY.evaluated_steps.start, 3 * STUDY.dense_steps + 1, 20)
RUNS = {f"{name}, {early}": (name, early) for name, early in [*(("sqrt8", n) for n in (0, 2, 4, 8)), ("sqrt4", 0)]}
"""The pipeline and the number of early micro-batches, by the name of the run."""


def train(pipeline: str, early: int, seed: int, learning_rate: float) -> Iterator[tuple[int, float]]:
    """Yield each evaluated number of updates with its held-out loss."""
    sequences = further_steps.load_sequences(STUDY.vocabulary)
    torch.manual_seed(seed)
    held_out, training = sequences[torch.randperm(len(sequences))].tensor_split([further_steps.HELD_OUT])
    model = further_steps.build_model(STUDY)
    averaged = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.97))
    (optimizer,) = further_steps.build_optimizers(model, STUDY.optimizer)
    optimizer.param_groups[0]["lr"] = learning_rate
    optimizer.register_step_post_hook(lambda *_: averaged.update_parameters(model))
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1 / further_steps.WARMUP, total_iters=further_steps.WARMUP)
    # Micro-batches that see the same weights share a pass, which gives the same gradient in less time.
    merged = math.gcd(early, MICRO_BATCHES)
    loop = OverlappedLoop(pc.parse(pipeline), model, optimizer, scheduler, early=early // merged)
    batches = training[dist.get_rank() :: dist.get_world_size()].split(MICRO_BATCHES)
    for updates, batch in enumerate(batches[: EVALUATED_STEPS[-1] + 1]):
        loop.take_step(batch.split(merged), lambda part: model(part, labels=part).loss)
        if updates in EVALUATED_STEPS:
            loop.wait()  # the caller may stop here
            yield updates, further_steps.evaluate(averaged, held_out)


def measure_seed(seed: int, learning_rate: float) -> dict[str, Any]:
    """Return the loss at the end of the uncompressed run, and how many steps each run needs for that loss."""
    torch.set_flush_denormal(True)
    target = next(loss for step, loss in train("dense", 0, seed, learning_rate) if step == STUDY.dense_steps)
    steps = {name: further_steps.find_crossing(train(*run, seed, learning_rate), target) for name, run in RUNS.items()}
    if None in steps.values():
        raise ValueError(f"a run does not reach the loss {target:.4f}: {steps}; widen EVALUATED_STEPS")
    return {"learning_rate": learning_rate, "dense_loss": target, "steps": steps}


def list_steps(results: dict[str, Any], learning_rate: float, name: str) -> list[float]:
    """Return the steps that the run `name` needs for the dense loss, for each seed."""
    return [result["steps"][name] for result in results.values() if result["learning_rate"] == learning_rate]


def format_table(results: dict[str, Any]) -> str:
    """Format each run's further steps, with a column for each learning rate."""

    def format_cell(learning_rate: float, name: str) -> str:
        counts = list_steps(results, learning_rate, name)
        return further_steps.format_mean([100 * (count / STUDY.dense_steps - 1) for count in counts])

    rows = (
        [f'`"{pipeline}"`, {early} early', *(format_cell(rate, name) for rate in LEARNING_RATES)]
        for name, (pipeline, early) in RUNS.items()
    )
    return table(["Further steps to the dense loss", *(f"Learning rate {rate}" for rate in LEARNING_RATES)], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--learning-rates", nargs="+", type=float, choices=LEARNING_RATES, default=LEARNING_RATES)
    parser.add_argument("--seeds", nargs="+", type=int, default=range(STUDY.seeds))
    parser.add_argument("--save", action="store_true", help="update results/early_steps.json")
    args = parser.parse_args()
    results = {}
    for learning_rate, seed in product(args.learning_rates, args.seeds):
        key = f"learning rate {learning_rate}, seed {seed}"
        results[key] = launch(measure_seed, seed, learning_rate)
        print(key, results[key], flush=True)
        if args.save:
            save_result("early_steps", key, results[key])
    print(format_table(results))
