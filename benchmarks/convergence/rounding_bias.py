"""Train linear models on which a biased rounding fails, and compare each codec with the exact mean.

All runs use AdamW with a cosine schedule, on simulated ranks. In the first study, each of ten ranks holds another
class. In the other two, one output or one input is thousands of times as large as the others.
"""

from __future__ import annotations

import argparse
import functools
import math
from collections.abc import Callable

import torch
from torch import Tensor

import ptcollect as pc
from benchmarks.harness.figures import table
from benchmarks.report.hop_cases import draw_values

STEPS, WARMUP = 400, 20
CODECS = ("sqrt8", "sqrt5", "sqrt4")


def train(
    pipeline: str | None,
    weight: Tensor,
    compute_gradients: Callable[[Tensor, torch.Generator], Tensor],
    peak_rate: float,
) -> Tensor:
    """Train `weight` with the gradients of all ranks from `compute_gradients`. None stands for their float64 mean."""
    generator, optimizer = torch.Generator().manual_seed(1), torch.optim.AdamW([weight])
    for step in range(STEPS):
        grads = compute_gradients(weight, generator)
        if pipeline is None:
            weight.grad = grads.double().mean(0).float()
        else:
            weight.grad = pc.simulate(pipeline, list(grads), backend="nccl", check="off").trees[0]
        decay = (1 + math.cos(math.pi * step / STEPS)) / 2
        optimizer.param_groups[0]["lr"] = peak_rate * min(1, (step + 1) / WARMUP) * decay
        optimizer.step()
    return weight


@functools.cache
def fit_different_classes(pipeline: str | None) -> float:
    """Return the cross-entropy of a classifier whose ranks each hold another class."""
    generator = torch.Generator().manual_seed(0)
    # As in pretrained features, most of each input is shared by all classes.
    centers = torch.randn(128, generator=generator) + 0.06 * torch.randn(10, 1, 128, generator=generator)
    inputs = centers + 0.1 * torch.randn(10, 256, 128, generator=generator)
    targets = 0.9 * torch.eye(10).unsqueeze(1) + 0.01

    def compute_gradients(weight: Tensor, generator: torch.Generator) -> Tensor:
        batch = inputs[:, torch.randint(256, (64,), generator=generator)]
        return ((batch @ weight.T).softmax(2) - targets).mT @ batch / 64

    weight = train(pipeline, torch.zeros(10, 128), compute_gradients, 0.03)
    return float(-((inputs @ weight.T).log_softmax(2) * targets).sum(2).mean())


def fit_beside_large_output(pipeline: str | None) -> float:
    """Return the relative squared error of the weights of 31 outputs, beside one with 30,000 times their importance."""
    importance, truth = torch.tensor([3e4] + [1.0] * 31), 0.3 * draw_values("normal", 1024, 0).view(32, 32)

    def compute_gradients(weight: Tensor, generator: torch.Generator) -> Tensor:
        x, noise = torch.randn(2, 4, 32, 32, generator=generator)
        return x.mT @ ((x @ (weight - truth) + 0.3 * noise) * importance) / 32

    weight = train(pipeline, torch.zeros(32, 32), compute_gradients, 0.02)
    return float((weight - truth)[:, 1:].square().sum() / truth[:, 1:].square().sum())


@functools.cache
def fit_beside_large_input(pipeline: str | None, ratio: float = 10_000.0) -> float:
    """Return the loss of a regression, one of whose inputs is `ratio` times as large as the others."""
    scale = torch.tensor([ratio] + [1.0] * 31)
    truth = 0.2 * draw_values("normal", 1024, 0).view(32, 32) / scale

    def compute_gradients(weight: Tensor, generator: torch.Generator) -> Tensor:
        x, noise = torch.randn(2, 4, 32, 32, generator=generator)
        return (x * scale @ (weight - truth).T + 0.1 * noise).mT @ (x * scale) / 32

    weight = train(pipeline, torch.zeros(32, 32), compute_gradients, 0.01)
    return float(((weight - truth) * scale).square().sum(1).mean() + 0.01)


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    studies = fit_different_classes, fit_beside_large_output, fit_beside_large_input
    rows = ([pipeline or "exact", *(f"{study(pipeline):.4g}" for study in studies)] for pipeline in (None, *CODECS))
    print(table(["Mean", "Loss, different classes", "Error, a large output", "Loss, a large input"], rows))
