"""Time examples/overlap_accumulation.py beside `attach`: distilgpt2 on 2 ranks, with 8 micro-batches. Needs root.

All contenders clip, and step AdamW and a scheduler. They take turns, and those that synchronize share one set of
weights and moments, as in `link_speed`. `attach` and torch's hook run on DDP, under `no_sync()`. "no synchronization"
is their loop on a plain module, and "one rank" accumulates the micro-batches of both ranks. These two use no link, so
one step counts for all links.

Each timed step of the example follows an untimed short step, whose mean is then in flight. So the time covers one whole
transfer and one update, as in the middle of a run.

The part "memory" trains each contender in new processes, and the part "codec" counts the CPU time of the example's
pipeline call. Neither needs an idle machine.
"""

from __future__ import annotations

import argparse
import hashlib
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import product
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import ptcollect as pc
from benchmarks.convergence.finetune import build_optimizer, download_model, load_model, load_sequences, set_up
from benchmarks.harness.hooks import launch, read_peak_bytes, reduce_max, reset_peak_bytes, save_result
from benchmarks.netlab import bits_per_second, set_own_rate
from benchmarks.sync.link_speed import BATCH_SIZE, ONE_RANK
from examples.overlap_accumulation import OverlappedLoop

MICRO_BATCHES = 8
NO_SYNC = "no synchronization"
UNLINKED = (ONE_RANK, NO_SYNC)
EARLY = {f"{early} early": early for early in (2, 4)}
CONTENDERS = (*UNLINKED, *EARLY, "sqrt8", "sqrt4", "stock_bf16")
LINKS = ("500mbit", "200mbit")
PARTS = ("times", "memory", "codec")
# With a burst below TCP's 64 KiB segments, tbf splits them and sets a timer for each packet. That work runs on the
# ranks' cores, so the emulation would slow down whatever computes during a transfer.
MIN_BURST = 128 * 1024


def compute_loss(model: nn.Module, batch: Tensor) -> Tensor:
    return model(batch, labels=batch).loss


class PlainLoop:
    """Gradient accumulation under DDP or on a plain module, with the methods of `OverlappedLoop`."""

    def __init__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, scheduler: torch.optim.lr_scheduler.LRScheduler
    ) -> None:
        self.model, self.optimizer, self.scheduler = model, optimizer, scheduler

    def take_step(self, micro_batches: Sequence[Tensor], compute_loss: Callable[[Tensor], Tensor]) -> None:
        with getattr(self.model, "no_sync", nullcontext)():
            for batch in micro_batches[:-1]:
                (compute_loss(batch) / len(micro_batches)).backward()
        (compute_loss(micro_batches[-1]) / len(micro_batches)).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()

    def flush(self) -> None:
        """Do nothing, because each step applies its own mean."""


Loop = PlainLoop | OverlappedLoop


def build_loop(name: str, model: nn.Module) -> Loop:
    uses_ddp = name not in (*UNLINKED, *EARLY)
    model, optimizer = set_up(model, name) if uses_ddp else (model, build_optimizer(model))
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 1000)
    if name in EARLY:
        return OverlappedLoop(pc.parse("sqrt8"), model, optimizer, scheduler, early=EARLY[name])
    return PlainLoop(model, optimizer, scheduler)


def build_loops() -> dict[str, Loop]:
    """Return each contender's loop. The weights of those that do not synchronize diverge, so they are separate."""
    loops = dict.fromkeys(UNLINKED, build_loop(NO_SYNC, load_model()))
    weights = [param.detach() for param in load_model().parameters()]
    moments: list[dict[str, Tensor]] = [{} for _ in weights]
    for name in CONTENDERS[len(UNLINKED) :]:
        model = load_model()
        for param, weight in zip(model.parameters(), weights, strict=True):
            param.data = weight
        loops[name] = build_loop(name, model)
        loops[name].optimizer.state.update(zip(model.parameters(), moments, strict=True))
    return loops


def take_step(loop: Loop, sequences: Tensor, micro_batches: int) -> None:
    batches = sequences[torch.randint(len(sequences), (micro_batches, BATCH_SIZE))].unbind()
    loop.take_step(batches, partial(compute_loss, loop.model))


def time_step(name: str, loop: Loop, sequences: Tensor, micro_batches: int) -> float:
    """Return the seconds of one step on the slower rank."""
    dist.barrier()
    if name in EARLY:
        take_step(loop, sequences, 1)
    start = time.perf_counter()
    if name != ONE_RANK:
        take_step(loop, sequences, micro_batches)
    elif dist.get_rank() == 0:
        take_step(loop, sequences, micro_batches * dist.get_world_size())
    seconds = time.perf_counter() - start
    loop.flush()
    return round(reduce_max(seconds), 4)


def has_equal_replicas(model: nn.Module) -> bool:
    digest, digests = hashlib.sha256(), [None] * dist.get_world_size()
    for param in model.parameters():
        digest.update(param.detach().numpy())
    dist.all_gather_object(digests, digest.hexdigest())
    return len(set(digests)) == 1


def load_own_sequences() -> Tensor:
    return load_sequences()[0][dist.get_rank() :: dist.get_world_size()]


def time_steps(links: list[str], repetitions: int, micro_batches: int) -> dict[str, Any]:
    """Return the seconds of the steps by link and contender, and whether the replicas ended equal."""
    loops, sequences = build_loops(), load_own_sequences()
    for name, _ in product(CONTENDERS[1:], range(2)):  # DDP rebuilds its buckets in the second step
        take_step(loops[name], sequences, 1)
        loops[name].flush()
    seconds: dict[str, dict[str, list[float]]] = {link: {name: [] for name in CONTENDERS} for link in links}
    for repetition, name in product(range(repetitions), CONTENDERS):
        if name in UNLINKED:
            sample = time_step(name, loops[name], sequences, micro_batches)
            for link in links:
                seconds[link][name].append(sample)
            continue
        first = repetition % len(links)  # so that no link always follows another contender's step
        for link in links[first:] + links[:first]:
            set_own_rate(link, MIN_BURST)
            seconds[link][name].append(time_step(name, loops[name], sequences, micro_batches))
    return {"seconds": seconds, "equal_replicas": has_equal_replicas(loops["sqrt8"].model)}


def measure_memory(name: str, micro_batches: int) -> dict[str, Any]:
    """Return the peak memory of three steps. The third is the first with a mean in flight beside AdamW's moments."""
    loop, sequences = build_loop(name, load_model()), load_own_sequences()
    reset_peak_bytes()
    for _ in range(3):
        take_step(loop, sequences, micro_batches)
    loop.flush()
    return {"peak_bytes": read_peak_bytes(), "equal_replicas": has_equal_replicas(loop.model)}


def measure_codec(repetitions: int) -> dict[str, list[float]]:
    """Return the CPU seconds of all of a rank's threads, for a micro-batch and for averaging its gradients."""
    loop, sequences = build_loop(next(iter(EARLY)), load_model()), load_own_sequences()
    seconds: dict[str, list[float]] = {"micro-batch": [], "mean": []}
    for _ in range(1 + repetitions):
        start = time.process_time()
        compute_loss(loop.model, sequences[:BATCH_SIZE]).backward()
        computed = time.process_time()
        loop.pipeline.start(loop.take_grads(), missing="zeros", donate=True).wait()
        seconds["mean"].append(round(reduce_max(time.process_time() - computed), 4))
        seconds["micro-batch"].append(round(reduce_max(computed - start), 4))
    return {name: samples[1:] for name, samples in seconds.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--links", nargs="+", default=LINKS, help="rates as tc writes them")
    parser.add_argument("--micro-batches", type=int, default=MICRO_BATCHES)
    parser.add_argument("--repetitions", type=int, default=3, help="timed steps of each contender on each link")
    parser.add_argument("--save", action="store_true", help="update results/accumulation.json")
    args = parser.parse_args()
    if min(args.repetitions, args.micro_batches) < 1:
        parser.error("--repetitions and --micro-batches must be at least 1")
    if args.save and (set(args.links), args.micro_batches) != (set(LINKS), MICRO_BATCHES):
        parser.error("--save needs the default --links and --micro-batches")
    download_model()
    links = sorted(args.links, key=bits_per_second, reverse=True)

    def report(key: str, result: dict[str, Any]) -> None:
        print(key, result, flush=True)
        if args.save:
            save_result("accumulation", key, result)

    if "times" in args.only:
        result = launch(time_steps, links, args.repetitions, args.micro_batches, link=links[0])
        report("times", result)
        for link, seconds in result["seconds"].items():
            print(link, *(f"{name}: {median(samples):.2f} s" for name, samples in seconds.items()), sep="\n  ")
    if "memory" in args.only:
        for name in ("4 early", "sqrt8"):
            report(f"memory, {name}", launch(measure_memory, name, args.micro_batches, link=links[-1]))
    if "codec" in args.only:
        report("codec", {"seconds": launch(measure_codec, args.repetitions, link=links[-1])})
