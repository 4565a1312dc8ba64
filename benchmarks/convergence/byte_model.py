"""A small byte-level language model, trained by simulated ranks on the source of Python's standard library."""

from __future__ import annotations

import copy
import functools
import hashlib
import math
import sysconfig
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

import ptcollect as pc

RANKS, BATCH, CONTEXT, BYTES = 4, 32, 12, 128
WARM_UP = 50  # steps
EXAMPLES = 16384  # held out for evaluation

Optimisers = Callable[[nn.Module], Sequence[torch.optim.Optimizer]]


class Trained(NamedTuple):
    """The result of a training run: its final loss and its traffic."""

    loss: float
    """The held-out loss of the ranks' mean parameters, in nats per byte."""
    sent: float
    """The bytes that rank 0 sent per step, as `pc.traffic` counts them."""


class ByteModel(nn.Module):
    """An MLP with 150,144 parameters that predicts the next byte from the previous 12."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(BYTES, 16)
        self.first = nn.Linear(CONTEXT * 16, 256)
        self.second = nn.Linear(256, 256)
        self.last = nn.Linear(256, BYTES)

    def forward(self, text: Tensor) -> Tensor:
        hidden = self.first(self.embedding(text).flatten(1)).relu()
        return self.last(self.second(hidden).relu() + hidden)  # type: ignore[no-any-return]


def loss(model: nn.Module, text: Tensor) -> Tensor:
    """Return the cross-entropy of predicting the last byte of each row of `text` from the preceding bytes."""
    return nn.functional.cross_entropy(model(text[:, :-1]), text[:, -1])


@functools.cache
def library() -> tuple[Tensor, Tensor]:
    """Load the standard library's source as training bytes and held-out bytes; one file in sixteen is held out."""
    parts: tuple[list[bytes], list[bytes]] = ([], [])
    for file in sorted(Path(sysconfig.get_path("stdlib")).rglob("*.py")):
        if not {"site-packages", "dist-packages", "test", "tests"} & {*file.parts}:
            held_out = hashlib.blake2b(file.name.encode()).digest()[0] < 16
            parts[held_out].append(file.read_bytes())
    texts = [torch.frombuffer(bytearray(b"".join(part)), dtype=torch.uint8) for part in parts]
    return texts[0].clamp(max=BYTES - 1), texts[1].clamp(max=BYTES - 1)


def draw(source: Tensor, count: int, random: torch.Generator) -> Tensor:
    """Sample `count` random examples from `source`, each with 12 context bytes and the byte that follows."""
    start = torch.randint(len(source) - CONTEXT, (count, 1), generator=random)
    return source[start + torch.arange(CONTEXT + 1)].long()


def rate(step: int, steps: int) -> float:
    """Return the learning-rate multiplier at `step`: a linear warm-up, then cosine decay to 0.1."""
    return min(1.0, (step + 1) / WARM_UP) * (0.1 + 0.45 * (1 + math.cos(math.pi * step / steps)))


def train(
    sync: pc.Pipeline, optimisers: Optimisers, *, steps: int, seed: int = 0, ranks: int = RANKS, mesh: bool = False
) -> Trained:
    """Train on simulated ranks with the same initial weights and different batches, synchronized by `sync`."""
    torch.manual_seed(seed)
    random = torch.Generator().manual_seed(seed)
    text, held_out = library()
    # Where gradients are averaged all ranks have the same parameters, and one model stands for all.
    on_parameters = sync.works_on == "parameters"
    first = ByteModel()
    models = [first] + [copy.deepcopy(first) for _ in range(ranks - 1 if on_parameters else 0)]
    running = [optimiser for model in models for optimiser in optimisers(model)]
    schedules = [torch.optim.lr_scheduler.LambdaLR(each, lambda step: rate(step, steps)) for each in running]
    states = [sync.init(first)] * ranks
    axes = {"node": 2, "local": ranks // 2} if mesh else None
    sent = 0
    for _ in range(steps):
        batches = draw(text, ranks * BATCH, random).split(BATCH)
        trees = []
        for rank, batch in enumerate(batches):
            model = models[rank if on_parameters else 0]
            gradients = torch.autograd.grad(loss(model, batch), [*model.parameters()])
            for parameter, gradient in zip(model.parameters(), gradients, strict=True):
                parameter.grad = gradient
            trees.append({name: p.grad for name, p in model.named_parameters()})
        if not on_parameters:
            run = pc.simulate(sync, trees, states, axes=axes)
            for name, parameter in first.named_parameters():
                parameter.grad = run.trees[0][name]
        for optimiser, schedule in zip(running, schedules, strict=True):
            optimiser.step()
            schedule.step()
        if on_parameters:
            run = pc.simulate(sync, [{n: p.detach() for n, p in m.named_parameters()} for m in models], states)
            for model, tree in zip(models, run.trees, strict=True):
                model.load_state_dict(tree)
        states, sent = run.states, sent + run.bytes[0]
    with torch.no_grad():
        for parameters in zip(*(model.parameters() for model in models), strict=True):
            parameters[0].copy_(torch.stack(parameters).mean(0))
        examples = draw(held_out, EXAMPLES, torch.Generator().manual_seed(99))
        return Trained(float(loss(first, examples)), sent / steps)
