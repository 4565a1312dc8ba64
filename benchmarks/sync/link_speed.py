"""Step time against link speed: distilbert/distilgpt2 on 2 ranks, beside torch's hooks. Shaped links need root.

Pipelines run under `attach` with default settings. The contenders take turns, one step at each link speed, so that a
change in the machine's speed affects all alike. Loopback is a run of its own, because its ranks share a network
namespace. To save memory, the DDP contenders train one set of weights and AdamW moments between them.

"one rank" is rank 0 without DDP: it accumulates the batches of both ranks, and takes one optimizer step, while rank 1
is idle. It uses no link, so one of its steps in each repetition counts for all links of the run.

``--model`` times another model on the same text and batches, with fewer contenders.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle, islice, product
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.convergence.finetune import (
    MODEL,
    PIPELINES,
    build_optimizer,
    load_model,
    load_sequences,
    set_up,
    take_step,
)
from benchmarks.harness.hooks import RIVALS, launch, reduce_max, save_result
from benchmarks.netlab import bits_per_second, set_own_rate
from benchmarks.sync.fast_links import WARMUP, format_times

ONE_RANK = "one rank"
CONTENDERS = (ONE_RANK, *RIVALS, "dense", "sqrt8", "sqrt5", "sqrt4", "int4", "low_rank")
LINKS = ("loopback", "2500mbit", "1gbit", "500mbit", "300mbit", "200mbit")
BATCH_SIZE = 2  # sequences per rank
CLASSIFIER, TRANSLATOR = "distilbert/distilbert-base-uncased", "google-t5/t5-small"
OTHER_CONTENDERS = (ONE_RANK, "stock_bf16", "sqrt8", "sqrt5", "sqrt4")


class Classifier(nn.Module):
    """DistilBERT with two classes, which is called like a language model. The labels do not matter for the time."""

    def __init__(self) -> None:
        from transformers import AutoModelForSequenceClassification

        super().__init__()
        torch.manual_seed(0)  # the head is new, and must be the same for all contenders
        self.model = AutoModelForSequenceClassification.from_pretrained(CLASSIFIER).train()

    def forward(self, tokens: Tensor, labels: Tensor) -> Any:
        return self.model(tokens, labels=labels[:, 0] % 2)


def load_translator() -> nn.Module:
    from transformers import AutoModelForSeq2SeqLM

    return AutoModelForSeq2SeqLM.from_pretrained(TRANSLATOR).train()


LOADERS: dict[str, Callable[[], nn.Module]] = {MODEL: load_model, CLASSIFIER: Classifier, TRANSLATOR: load_translator}


def take_next_step(ddp: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterator[Tensor]) -> None:
    take_step(ddp, optimizer, next(batches))


def build_one_rank_step(name: str, sequences: Tensor) -> Callable[[], None]:
    """Return a step in which rank 0 does the work of all ranks."""
    if dist.get_rank() != 0:
        return lambda: None
    model, world_size = LOADERS[name](), dist.get_world_size()  # on the shared weights, the replicas would diverge
    optimizer, batches = build_optimizer(model), cycle(sequences.split(BATCH_SIZE))

    def step() -> None:
        for batch in islice(batches, world_size):
            (model(batch, labels=batch).loss / world_size).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def build_steps(name: str, hooks: list[str]) -> dict[str, Callable[[], None]]:
    """Return a function for each contender that takes its next training step."""
    sequences, _ = load_sequences(name)
    own_sequences = sequences[dist.get_rank() :: dist.get_world_size()].contiguous()  # T5 takes a view of its labels
    batches = cycle(own_sequences.split(BATCH_SIZE))
    weights = [param.detach() for param in LOADERS[name]().parameters()]
    moments: list[dict[str, Tensor]] = [{} for _ in weights]
    steps: dict[str, Callable[[], None]] = {}
    for hook in hooks:
        if hook == ONE_RANK:
            steps[hook] = build_one_rank_step(name, sequences)
            continue
        model = LOADERS[name]()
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


def time_steps(name: str, hooks: list[str], links: list[str], repetitions: int) -> dict[str, dict[str, list[float]]]:
    """Return the seconds of the steps on the slower rank, by link and contender."""
    steps = build_steps(name, hooks)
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
    parser.add_argument("--hooks", nargs="+", choices=[ONE_RANK, *RIVALS, *PIPELINES])
    parser.add_argument("--model", choices=LOADERS, default=MODEL)
    parser.add_argument("--repetitions", type=int, default=5, help="timed steps of each contender on each link")
    parser.add_argument("--save", action="store_true", help="update results/link_speed.json or link_speed_models.json")
    args = parser.parse_args()
    if args.repetitions < 1:
        parser.error("--repetitions must be at least 1")
    contenders = CONTENDERS if args.model == MODEL else OTHER_CONTENDERS
    hooks = args.hooks or list(contenders)
    if args.save and not (set(hooks) == set(contenders) and set(args.links) <= set(LINKS)):
        parser.error(f"--save needs the default --hooks, and --links among {', '.join(LINKS)}")
    # The ranks have no internet access, and read both from the cache.
    LOADERS[args.model]()
    load_sequences(args.model)
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_PROGRESS_BARS="1")
    shaped = sorted(set(args.links) - {"loopback"}, key=bits_per_second, reverse=True)
    for links in filter(None, (["loopback"] if "loopback" in args.links else [], shaped)):
        for link, seconds in launch(time_steps, args.model, hooks, links, args.repetitions, link=links[0]).items():
            print(link, format_times(seconds), sep="\n", flush=True)
            if args.save and args.model == MODEL:
                save_result("link_speed", link, {"seconds": seconds})
            elif args.save:
                save_result("link_speed_models", f"{args.model}, {link}", {"seconds": seconds})
