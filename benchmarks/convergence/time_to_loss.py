"""Measure step times over emulated links, which `who_wins` uses to validate `plan`'s recommendations; needs root.

Four gloo ranks synchronize a language model of a million parameters, with real DDP and real pipelines. Forward and
backward are sleeps, as if an accelerator computed. The results are kept beside the curves of `loss_curves.py`, which
give the steps to a loss. `race` measures the time of real training.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

import ptcollect as pc
from benchmarks.convergence.contenders import CONTENDERS
from benchmarks.convergence.loss_curves import CURVES, load_saved_curves, target_of
from benchmarks.convergence.transformer_task import start_parameters
from benchmarks.harness.distant import LINKS, network

RESULTS = CURVES / "seconds_a_step.json"
COMPUTE = 0.05
"""Simulated compute time per step, in seconds; the forward pass takes a third of it."""
MEASURED_LINKS = ("home", "office", "loopback")
SEEDS = [seed for seed in range(3) if load_saved_curves("DDP", seed)]
TURNS = 3
"""The number of interleaved timing repetitions per contender; the median is used."""
TIMED = ("DDP float32", "DDP float16", "DDP PowerSGD 4", *(name for name in CONTENDERS if not name.startswith("DDP")))


class Slowly(torch.autograd.Function):
    """An identity function whose backward pass sleeps for `seconds`."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, seconds: float) -> Tensor:
        ctx.seconds = seconds
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        time.sleep(ctx.seconds)
        return gradients[0], None


class Noise(nn.Module):
    """A model that simulates compute with sleeps, and produces its random gradients one at a time."""

    def __init__(self, compute: float, start: Iterable[Tensor]) -> None:
        super().__init__()
        self.all = nn.ParameterList(start)
        self.noise = [torch.randn_like(p) for p in self.all]
        self.forward_seconds = compute / 3
        self.backward_seconds = (compute - self.forward_seconds) / sum(p.numel() for p in self.all)

    def forward(self) -> Tensor:
        """Sleep for the forward time, and return a loss whose gradients are fixed noise."""
        time.sleep(self.forward_seconds)
        delayed_params = [Slowly.apply(p, self.backward_seconds * p.numel()) for p in self.all]
        return torch.stack([(p * noise).sum() for p, noise in zip(delayed_params, self.noise, strict=True)]).sum()


def build_step(name: str, compute: float, start: Iterable[Tensor]) -> tuple[Callable[[], None], int]:
    """Return a function that runs one training step without an optimizer, and the number of steps per measurement."""
    model = Noise(compute, start)
    sync = CONTENDERS[name].sync if name in CONTENDERS else None
    if name.startswith("DDP") or (sync is not None and sync.works_on != "parameters"):
        # torch's PowerSGD gets one bucket, because it hangs on gloo with several.
        ddp = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=64 if name == "DDP PowerSGD 4" else None)
        if sync is not None:
            ddp.register_comm_hook(None, pc.as_ddp_hook(sync, ddp))
        elif name == "DDP float16":
            ddp.register_comm_hook(None, fp16_compress_hook)
        elif name == "DDP PowerSGD 4":
            state = PowerSGDState(dist.group.WORLD, matrix_approximation_rank=4, start_powerSGD_iter=2)
            ddp.register_comm_hook(state, powerSGD_hook)
        return lambda: ddp().backward(), 3
    state: Any = sync and pc.sync_params(sync, model, None)

    def step() -> None:
        nonlocal state
        time.sleep(compute)
        with torch.no_grad():
            for p, noise in zip(model.all, model.noise, strict=True):
                p.add_(noise, alpha=1e-3)
        state = sync and pc.sync_params(sync, model, state)

    return step, 20


def rank_main(compute: float, names: Sequence[str], out: Path, start: Sequence[Tensor]) -> None:
    """Measure the per-step overhead of each synchronization method in `names`, timing the methods in alternation.

    The overhead is the step time minus `compute`, in seconds. Rank 0 writes one value per repetition to `out`.
    """
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    steppers = {name: build_step(name, compute, [p.clone() for p in start]) for name in names}
    exposed: dict[str, list[float]] = {name: [] for name in names}
    for turn in range(TURNS + 1):
        for name, (step, steps) in steppers.items():
            step()
            dist.barrier()
            begin = time.perf_counter()
            for _ in range(steps):
                step()
            dist.barrier()
            if turn:  # skip the warm-up: ranks connect, DDP rebuilds its buckets, and global parameters are compared
                exposed[name].append((time.perf_counter() - begin) / steps - compute)
            if name.startswith("streaming"):
                time.sleep(1)  # until its last fragment has arrived
    if dist.get_rank() == 0:
        out.write_text(json.dumps(exposed))
    dist.barrier()
    dist.destroy_process_group()


def list_steps_to_target(name: str) -> list[float]:
    """Return the fewest steps to the target loss for each seed that reaches it, interpolating the curves linearly."""
    steps_by_seed = []
    for seed in SEEDS:
        target, best = target_of(seed), math.inf
        for curve in load_saved_curves(name, seed).values():
            for (before, high), (after, low) in itertools.pairwise(curve):
                if low <= target:
                    best = min(best, before + (after - before) * (high - target) / (high - low))
                    break
        steps_by_seed.append(best)
    return [steps for steps in steps_by_seed if steps < math.inf]


def main() -> None:
    """Measure step times over each selected link, and write the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--links", nargs="+", choices=LINKS, default=MEASURED_LINKS)
    parser.add_argument(
        "--only", nargs="+", choices=TIMED, default=TIMED, help="time these; of the others keep what is"
    )
    parser.add_argument("--rank", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank:
        return rank_main(COMPUTE, options.only, options.rank, [*start_parameters(0).values()])
    saved_results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    results = {link: saved_results[link] for link in LINKS if link in saved_results}
    for link in options.links:
        out, before = RESULTS.with_suffix(".new"), results.setdefault(link, {})
        with network(4, LINKS[link]) as net:
            command = [sys.executable, "-W", "ignore", "-m", __spec__.name, "--rank", str(out)]
            net.run([*command, "--only", *options.only], 900)
        before.update(json.loads(out.read_text()))
        out.unlink()
        RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    return None


if __name__ == "__main__":
    main()
