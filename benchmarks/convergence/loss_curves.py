"""Compute the loss curves from which `plan` takes its steps to a target loss, on simulated ranks.

All ranks train in one process and communicate through `ptcollect.simulate`, which is bitwise identical to a real run.
The learning rate is constant after a warm-up, and a running mean of the weights is evaluated. Without a decay schedule,
one curve serves every target loss. Curves are saved in benchmarks/results/loss_curves, and existing ones are not
recomputed.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import time
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

import ptcollect as pc
from benchmarks import RESULTS_DIR
from benchmarks.convergence.contenders import CONTENDERS, Contender
from benchmarks.convergence.transformer_task import ROWS, batch, losses, sources, start_parameters

CURVES = RESULTS_DIR / "loss_curves"
RANKS, WARM_UP, EVERY, MEAN_OF = 4, 30, 40, 12
SEEDS = range(3)
TARGET_STEPS, MOST_STEPS = 400, 1600  # the target is DDP's loss after TARGET_STEPS; runs stop at MOST_STEPS


class Run:
    """One simulated training run, in which each rank processes 256 bytes of text per step."""

    def __init__(self, who: Contender, rate: float, seed: int, *, replicas: int = RANKS) -> None:
        self.who, self.rate, self.step, self.means = who, rate, 0, 0
        self.text, self.random = sources(), torch.Generator().manual_seed(1000 + seed)
        self.exam = batch(self.text["held out"], 1, 128, torch.Generator().manual_seed(7))
        self.replicas = replicas if who.sync is not None else 1  # identical replicas share one copy
        self.rows = ROWS * (1 if who.sync is not None or who.alone else RANKS)
        start = start_parameters(seed)
        self.params = {name: p.repeat(self.replicas, 1, 1).requires_grad_() for name, p in start.items()}
        self.mean = {name: p.unsqueeze(0) for name, p in start.items()}
        self.inner: torch.optim.Optimizer = torch.optim.SGD(self.params.values(), lr=rate)
        if not who.signs:
            self.inner = torch.optim.AdamW(
                self.params.values(), lr=rate, betas=(0.9, 0.95), weight_decay=0.0, fused=True
            )
        self.states = None if who.sync is None else [who.sync.init(start) for _ in range(RANKS)]

    def advance(self) -> None:
        """Run forward and backward on every rank; unless accumulating, also synchronize and step the optimizer."""
        sync = self.who.sync
        loss = losses(self.params, batch(self.text["train"], self.replicas, self.rows, self.random)).sum()
        (loss / self.who.accumulate).backward()
        self.step += 1
        if self.step % self.who.accumulate:
            return
        if sync is not None and sync.works_on != "parameters":
            self.exchange(sync, {name: p.grad for name, p in self.params.items() if p.grad is not None})
        if self.who.signs:
            for p in self.params.values():
                p.grad = None if p.grad is None else p.grad.sign()
        self.inner.param_groups[0]["lr"] = self.rate * min(1.0, self.step / WARM_UP)
        self.inner.step()
        self.inner.zero_grad()
        if sync is not None and sync.works_on == "parameters":
            self.exchange(sync, self.params)
            if sync.quiet(self.step - 1):
                return  # a local step, in which rank 0 received nothing
        self.average()

    def average(self) -> None:
        """Update the running mean of the weights with the parameters of rank 0."""
        self.means += 1
        weight = 1 - (1 - 1 / self.means) ** (MEAN_OF + 1)
        for name, p in self.params.items():
            self.mean[name].lerp_(p[:1].detach(), weight)

    def exchange(self, sync: pc.Pipeline, tree: Mapping[str, Tensor]) -> None:
        """Simulate `sync` on `tree`, whose leaves are stacked by rank, and write the results back in place."""
        trees = [{name: leaf[rank].detach() for name, leaf in tree.items()} for rank in range(RANKS)]
        run = pc.simulate(sync, trees, self.states)
        self.states = run.states
        for rank, result in enumerate(run.trees):
            for name, leaf in result.items():
                tree[name].data[rank].copy_(leaf)

    def loss(self) -> float:
        """Return the held-out loss of the running mean of the weights."""
        with torch.no_grad():
            return round(losses(self.mean, self.exam).item(), 4)


def curve(name: str, rate: float, seed: int, target: float | None) -> list[tuple[int, float]]:
    """Train and return (step, loss) pairs, until the loss is below `target` or, without one, for `TARGET_STEPS`."""
    run, points = Run(CONTENDERS[name], rate, seed), []
    last = TARGET_STEPS if target is None else MOST_STEPS
    while run.step < last and not (target is not None and points and points[-1][1] < target):
        run.advance()
        if run.step % EVERY == 0:
            points.append((run.step, run.loss()))
    return points


def place(name: str, rate: float, seed: int) -> Path:
    """Return the path of the JSON file that stores a loss curve."""
    return CURVES / f"{name.replace(' ', '_').replace(',', '')}-{rate:g}-{seed}.json"


def target_of(seed: int) -> float:
    """Return the target loss: the lowest that DDP reaches in `TARGET_STEPS`, at its best learning rate."""
    return min(loss for curve in load_saved_curves("DDP", seed).values() for _, loss in curve)


def load_saved_curves(name: str, seed: int) -> dict[float, list[tuple[int, float]]]:
    """Load the saved loss curves of the method `name` for `seed`, keyed by learning rate."""
    places = {rate: place(name, rate, seed) for rate in CONTENDERS[name].rates}
    return {rate: json.loads(file.read_text())["curve"] for rate, file in places.items() if file.exists()}


def rates(name: str, seed: int) -> tuple[float, ...]:
    """Return the learning rates to try: all for seed 0, and otherwise the one that reached the target soonest."""
    found = load_saved_curves(name, 0)
    if seed == 0 or not found:
        return CONTENDERS[name].rates
    return (min(found, key=lambda rate: (len(found[rate]), found[rate][-1][1])),)


def list_steps_to_target(name: str) -> list[float]:
    """Return the fewest steps to the target loss for each seed that reaches it, interpolating the curves linearly."""
    steps_by_seed = []
    for seed in SEEDS:
        if not load_saved_curves("DDP", seed):
            continue
        target, best = target_of(seed), math.inf
        for curve in load_saved_curves(name, seed).values():
            for (before, high), (after, low) in itertools.pairwise(curve):
                if low <= target:
                    best = min(best, before + (after - before) * (high - target) / (high - low))
                    break
        steps_by_seed.append(best)
    return [steps for steps in steps_by_seed if steps < math.inf]


def main() -> None:
    """Compute and save the loss curves that do not exist yet."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60.0, help="no curve begins after this time")
    parser.add_argument("--seeds", type=int, default=1, help="how many of each")
    options = parser.parse_args()
    torch.set_num_threads(1)
    CURVES.mkdir(parents=True, exist_ok=True)
    end = time.monotonic() + 60 * options.minutes
    for seed in range(options.seeds):
        for name in CONTENDERS:
            for rate in rates(name, seed):
                if place(name, rate, seed).exists() or time.monotonic() > end:
                    continue
                points = curve(name, rate, seed, None if name == "DDP" else target_of(seed))
                place(name, rate, seed).write_text(
                    json.dumps({"name": name, "rate": rate, "seed": seed, "curve": points}) + "\n"
                )
                print(
                    f"{name}, rate {rate:g}, seed {seed}: {points[-1][1]:.4f} after {points[-1][0]} steps", flush=True
                )


if __name__ == "__main__":
    main()
