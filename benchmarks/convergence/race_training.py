"""The training run of `race`: a byte-level transformer from scratch, until it reaches a held-out loss."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import count
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

import ptcollect as pc
from benchmarks.convergence.transformer_task import batch, losses, sources, start_parameters
from benchmarks.harness.hooks import reduce_max, wrap_in_ddp

TARGET = 1.7  # nats per held-out byte
BATCH_SIZE = 16  # sequences per rank, of 64 bytes each
HELD_OUT_SEQUENCES = 256
WARMUP = 40  # batches; the rate is constant from then on
INTERVAL = 20  # batches between two points at which every contender's replicas are equal
MAX_PROGRESS = 0.002  # loss per batch near the target; spaces the evaluations


class Contender(NamedTuple):
    """A training configuration to compare. With no hook, pipeline or averaging period, one rank trains alone."""

    hook: str = ""
    """One of torch's DDP hooks, or "ddp" for none."""
    accumulation: int = 1
    """Batches per optimizer step under that hook; only the last one communicates."""
    averaging_period: int = 0
    """Steps between parameter averages in torch's post-local SGD; 0 disables it."""
    pipeline: str = ""

    @property
    def ranks(self) -> int:
        return 2 if self.hook or self.averaging_period or self.pipeline else 1


class Transformer(nn.Module):
    """The byte-level language model of `transformer_task.py`, as an `nn.Module` that holds one rank's parameters."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        params = start_parameters(seed)
        self.names, self.weights = list(params), nn.ParameterList(params.values())

    def forward(self, text: Tensor) -> Tensor:
        params = {name: weight[None] for name, weight in zip(self.names, self.weights, strict=True)}
        return losses(params, text[None])[0]


def train(contender: Contender, model: nn.Module, text: Tensor, rate: float, seed: int) -> Iterator[int]:
    """Train `model`, yielding the number of batches so far: 0 after the setup, and then every `INTERVAL` batches."""
    optimizer = torch.optim.AdamW(model.parameters(), rate, betas=(0.9, 0.95), fused=True)
    averager = None
    if contender.hook:
        model = wrap_in_ddp(model, contender.hook)
    elif contender.pipeline:
        if pc.parse(contender.pipeline).works_on != "parameters":
            model = nn.parallel.DistributedDataParallel(model)
        pc.attach(contender.pipeline, model, optimizer)
    elif contender.averaging_period:  # it averages first after `warmup_steps` + 1 steps
        averager = PeriodicModelAverager(contender.averaging_period, warmup_steps=contender.averaging_period - 1)
    generator = torch.Generator().manual_seed(seed)
    yield 0
    for number in count(1):
        sequences = batch(text, contender.ranks, BATCH_SIZE, generator)[dist.get_rank()]
        if number % contender.accumulation:
            with model.no_sync():
                model(sequences).backward()
            continue
        model(sequences).backward()
        optimizer.param_groups[0]["lr"] = rate * min(number / WARMUP, 1)
        optimizer.step()
        if averager is not None:  # it skips parameters that have no gradient
            averager.average_parameters(model.parameters())
        optimizer.zero_grad()
        if number % INTERVAL == 0:
            yield number


@torch.no_grad()
def evaluate(model: nn.Module, sequences: Tensor) -> float:
    """Return the mean loss; each rank computes a part of it."""
    parts = sequences.split(BATCH_SIZE)
    total = sum(model(part) for part in parts[dist.get_rank() :: dist.get_world_size()])
    dist.all_reduce(total)
    return total.item() / len(parts)


def train_to_target(fields: list[Any], rate: float, seed: int, max_batches: int) -> dict[str, Any]:
    """Train ``Contender(*fields)`` to the target loss or `max_batches`; return the batches, seconds and loss curve.

    The clock starts at the first batch and pauses for evaluation.
    """
    model, texts = Transformer(seed), sources()
    held_out = batch(texts["held out"], 1, HELD_OUT_SEQUENCES, torch.Generator().manual_seed(0))[0]
    progress = train(Contender(*fields), model, texts["train"], rate, seed)
    batches, seconds, curve, due = next(progress), 0.0, [], 0.0
    dist.barrier()
    while True:
        start = time.perf_counter()
        batches = next(progress)
        seconds += reduce_max(time.perf_counter() - start)
        if batches < min(due, max_batches):
            continue
        loss = evaluate(model, held_out)
        curve.append((batches, seconds, loss))
        if loss <= TARGET or batches >= max_batches:
            return {"reached": loss <= TARGET, "batches": batches, "seconds": seconds, "curve": curve}
        due = batches + min((loss - TARGET) / MAX_PROGRESS, 5 * INTERVAL)
