"""Step time against link speed: distilbert/distilgpt2 on 2 ranks, beside torch's hooks. Shaped links need root.

Pipelines run under `attach` with default settings. The contenders take turns, one step at each link speed, so that a
change in the machine's speed affects all alike. Loopback is a run of its own, because its ranks share a network
namespace. To fit in 16 GB, the contenders train one set of weights and AdamW moments between them.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle, product

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.convergence.finetune import PIPELINES, download_model, load_model, load_sequences, set_up, take_step
from benchmarks.harness.hooks import RIVALS, launch, reduce_max, save_result
from benchmarks.netlab import bits_per_second, set_own_rate
from benchmarks.sync.fast_links import WARMUP, format_times

CONTENDERS = (*RIVALS, "dense", "sqrt8", "sqrt4", "int4", "low_rank")
LINKS = ("loopback", "2500mbit", "1gbit", "500mbit", "200mbit")
BATCH_SIZE = 2  # sequences per rank


def take_next_step(ddp: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterator[Tensor]) -> None:
    take_step(ddp, optimizer, next(batches))


def build_steps(hooks: list[str]) -> dict[str, Callable[[], None]]:
    """Return a function for each contender that takes its next training step."""
    batches = cycle(load_sequences()[0][dist.get_rank() :: dist.get_world_size()].split(BATCH_SIZE))
    weights = [param.detach() for param in load_model().parameters()]
    moments: list[dict[str, Tensor]] = [{} for _ in weights]
    steps: dict[str, Callable[[], None]] = {}
    for hook in hooks:
        model = load_model()
        for param, weight in zip(model.parameters(), weights, strict=True):
            param.data = weight
        ddp, optimizer = set_up(model, hook)
        optimizer.state.update(zip(model.parameters(), moments, strict=True))
        steps[hook] = partial(take_next_step, ddp, optimizer, batches)
    return steps


def time_steps(hooks: list[str], links: list[str], repetitions: int) -> dict[str, dict[str, list[float]]]:
    """Return the seconds of the steps on the slower rank, by link and contender."""
    steps = build_steps(hooks)
    for _, hook in product(range(WARMUP), hooks):
        steps[hook]()
    seconds: dict[str, dict[str, list[float]]] = {link: {hook: [] for hook in hooks} for link in links}
    for repetition, hook in product(range(repetitions), hooks):
        first = repetition % len(links)  # so that no link always follows another contender's step
        for link in links[first:] + links[:first]:
            if link != "loopback":
                set_own_rate(link)
            dist.barrier()
            start = time.perf_counter()
            steps[hook]()
            seconds[link][hook].append(round(reduce_max(time.perf_counter() - start), 6))
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--links", nargs="+", default=list(LINKS), help="rates as tc writes them, or loopback")
    parser.add_argument("--hooks", nargs="+", choices=[*RIVALS, *PIPELINES], default=list(CONTENDERS))
    parser.add_argument("--repetitions", type=int, default=8, help="timed steps of each contender on each link")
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
