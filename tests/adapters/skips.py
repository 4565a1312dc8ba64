"""Loops in which a rank skips a step, for the tests of parameter pipelines."""

import torch
import torch.distributed as dist

from tests.adapters import layouts
from tests.adapters.replicas import (
    build_diloco,
    build_sgd,
    compute_loss,
)


def clear_gradients(model, optimizer, how):
    if how == "assignment":
        for param in model.parameters():
            param.grad = None
    elif how == "optimizer":
        optimizer.zero_grad()
    else:
        model.zero_grad(set_to_none=how == "module")


def take_guarded_step(model, optimizer, step, rank, bad, how="optimizer", passes=1, between=lambda: None):
    """The gradient of `rank` is NaN in the steps `bad[rank]`."""
    is_bad = step in bad.get(rank, ())
    clear_gradients(model, optimizer, how)
    for index in range(passes):
        (compute_loss(model, step + 20 * index, rank) * (torch.nan if is_bad else 1)).backward()
    between()
    if not is_bad:
        optimizer.step()


def start_run(layout="plain", every=4):
    model = layouts.build(layout)
    optimizer = build_sgd(model)
    return model, optimizer, layouts.attach(layout, build_diloco(every), model, optimizer)


def log():
    dist.all_reduce(torch.ones(1))
