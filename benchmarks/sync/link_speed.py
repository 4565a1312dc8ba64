"""Step time against link speed: distilbert/distilgpt2 on 2 ranks, beside torch's hooks. Shaped links need root.

Pipelines run under `attach` with default settings. The contenders take turns, one step each, so that a change in the
machine's speed affects all alike. To fit in 16 GB, they train one set of weights and AdamW moments between them.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.convergence.finetune import PIPELINES, download_model, load_model, load_sequences, set_up, take_step
from benchmarks.harness.hooks import RIVALS, launch, save_result
from benchmarks.sync.fast_links import format_times, time_in_turns

CONTENDERS = (*RIVALS, "dense", "sqrt8", "int4", "low_rank")
REPETITIONS = {"loopback": 11, "2500mbit": 5, "1gbit": 7, "500mbit": 5, "200mbit": 5}
"""By link. The slower it is, the less a step varies."""
BATCH_SIZE = 2  # sequences per rank


def take_next_step(ddp: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterator[Tensor]) -> None:
    take_step(ddp, optimizer, next(batches))


def time_steps(hooks: list[str], repetitions: int) -> dict[str, list[float]]:
    """Return the seconds of each contender's steps on the slower rank."""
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
    return time_in_turns(steps, repetitions)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--links", nargs="+", default=list(REPETITIONS), help="rates as tc writes them, or loopback")
    parser.add_argument("--hooks", nargs="+", choices=[*RIVALS, *PIPELINES], default=list(CONTENDERS))
    parser.add_argument("--repetitions", type=int, help="timed steps of each contender (default: 5 to 11, by link)")
    parser.add_argument("--save", action="store_true", help="update results/link_speed.json")
    args = parser.parse_args()
    if args.repetitions is not None and args.repetitions < 1:
        parser.error("--repetitions must be at least 1")
    if args.save and not (set(args.hooks) == set(CONTENDERS) and set(args.links) <= set(REPETITIONS)):
        parser.error(f"--save needs the default --hooks, and --links among {', '.join(REPETITIONS)}")
    download_model()
    for link in args.links:
        seconds = launch(time_steps, args.hooks, args.repetitions or REPETITIONS.get(link, 3), link=link)
        print(link, format_times(seconds), sep="\n", flush=True)
        if args.save:
            save_result("link_speed", link, {"seconds": seconds})
