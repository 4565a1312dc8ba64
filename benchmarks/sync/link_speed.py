"""Step time against link speed: distilbert/distilgpt2 on 2 ranks, beside torch's hooks. Shaped links need root.

Pipelines run under `attach` with default settings. The contenders take turns, one step at each link speed, so that a
change in the machine's speed affects all alike. Loopback is a run of its own, because its ranks share a network
namespace. To save memory, the DDP contenders train one set of weights and AdamW moments between them.

"one rank" is rank 0 without DDP: it accumulates the batches of both ranks, and takes one optimizer step, while rank 1
is idle. It uses no link, so one of its steps in each repetition counts for all links of the run.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle, islice, product

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.convergence.finetune import (
    PIPELINES,
    build_optimizer,
    download_model,
    load_model,
    load_sequences,
    set_up,
    take_step,
)
from benchmarks.harness.hooks import RIVALS, launch, reduce_max, save_result
from benchmarks.netlab import bits_per_second, set_own_rate
from benchmarks.sync.fast_links import WARMUP, format_times

ONE_RANK = "one rank"
CONTENDERS = (ONE_RANK, *RIVALS, "dense", "sqrt8", "sqrt4", "int4", "low_rank")
LINKS = ("loopback", "2500mbit", "1gbit", "500mbit", "200mbit")
BATCH_SIZE = 2  # sequences per rank


def take_next_step(ddp: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterator[Tensor]) -> None:
    take_step(ddp, optimizer, next(batches))


def build_one_rank_step(sequences: Tensor) -> Callable[[], None]:
    """Return a step in which rank 0 does the work of all ranks."""
    if dist.get_rank() != 0:
        return lambda: None
    model, world_size = load_model(), dist.get_world_size()  # on the shared weights, the replicas would diverge
    optimizer, batches = build_optimizer(model), cycle(sequences.split(BATCH_SIZE))

    def step() -> None:
        for batch in islice(batches, world_size):
            (model(batch, labels=batch).loss / world_size).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def build_steps(hooks: list[str]) -> dict[str, Callable[[], None]]:
    """Return a function for each contender that takes its next training step."""
    sequences, _ = load_sequences()
    batches = cycle(sequences[dist.get_rank() :: dist.get_world_size()].split(BATCH_SIZE))
    weights = [param.detach() for param in load_model().parameters()]
    moments: list[dict[str, Tensor]] = [{} for _ in weights]
    steps: dict[str, Callable[[], None]] = {}
    for hook in hooks:
        if hook == ONE_RANK:
            steps[hook] = build_one_rank_step(sequences)
            continue
        model = load_model()
        for param, weight in zip(model.parameters(), weights, strict=True):
            param.data = weight
        ddp, optimizer = set_up(model, hook)
        optimizer.state.update(zip(model.parameters(), moments, strict=True))
        steps[hook] = partial(take_next_step, ddp, optimizer, batches)
    return steps


def time_step(step: Callable[[], None]) -> float:
    dist.barrier()
    start = time.perf_counter()
    step()
    return round(reduce_max(time.perf_counter() - start), 6)


def time_steps(hooks: list[str], links: list[str], repetitions: int) -> dict[str, dict[str, list[float]]]:
    """Return the seconds of the steps on the slower rank, by link and contender."""
    steps = build_steps(hooks)
    for _, hook in product(range(WARMUP), hooks):
        time_step(steps[hook])  # on the fastest link
    seconds: dict[str, dict[str, list[float]]] = {link: {hook: [] for hook in hooks} for link in links}
    for repetition, hook in product(range(repetitions), hooks):
        if hook == ONE_RANK:
            sample = time_step(steps[hook])
            for link in links:
                seconds[link][hook].append(sample)
            continue
        first = repetition % len(links)  # so that no link always follows another contender's step
        for link in links[first:] + links[:first]:
            if link != "loopback":
                set_own_rate(link)
            seconds[link][hook].append(time_step(steps[hook]))
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--links", nargs="+", default=list(LINKS), help="rates as tc writes them, or loopback")
    parser.add_argument("--hooks", nargs="+", choices=[ONE_RANK, *RIVALS, *PIPELINES], default=list(CONTENDERS))
    parser.add_argument("--repetitions", type=int, default=5, help="timed steps of each contender on each link")
    parser.add_argument("--save", action="store_true", help="update results/link_speed.json")
    args = parser.parse_args()
    if args.repetitions < 1:
        parser.error("--repetitions must be at least 1")
    if args.save and not (set(args.hooks) == set(CONTENDERS) and set(args.links) <= set(LINKS)):
        parser.error(f"--save needs the default --hooks, and --links among {', '.join(LINKS)}")
    download_model()
    shaped = sorted(set(args.links) - {"loopback"}, key=bits_per_second, reverse=True)
    for links in filter(None, (["loopback"] if "loopback" in args.links else [], shaped)):
        for link, seconds in launch(time_steps, args.hooks, links, args.repetitions, link=links[0]).items():
            print(link, format_times(seconds), sep="\n", flush=True)
            if args.save:
                save_result("link_speed", link, {"seconds": seconds})
