"""Training loops in which a rank skips optimizer steps under DiLoCo or local SGD, and a single-process reference."""

import torch
import torch.distributed as dist

from tests.adapters import layouts
from tests.adapters.replicas import OUTER_LR, Reference, build_diloco, build_sgd, compute_loss


def take_guarded_step(model, optimizer, step, rank, bad, after=lambda: None):
    """Run one iteration, skipping the optimizer step if the loss is NaN, as it is in the iterations `bad[rank]`."""
    loss = compute_loss(model, step, rank) * (torch.nan if step in bad.get(rank, ()) else 1)
    loss.backward()
    if loss.isfinite():
        optimizer.step()
    optimizer.zero_grad()
    after()


def start_run(layout="plain", pipeline=None, **options):
    model = layouts.build(layout)
    optimizer = build_sgd(model)
    return model, optimizer, layouts.attach(layout, pipeline or build_diloco(4), model, optimizer, **options)


def log():
    dist.all_reduce(torch.ones(1))


def train_reference(n, iterations, bad, rounds_after, take_step=take_guarded_step):
    """Train and return a single-process DiLoCo reference with `n` replicas.

    An outer step follows each iteration listed in `rounds_after`. The replicas are averaged at the end.
    """
    reference = Reference(n, every=iterations + 1)
    for iteration in range(iterations):
        for rank, (model, optimizer) in enumerate(zip(reference.models, reference.optimizers, strict=True)):
            take_step(model, optimizer, iteration, rank, bad)
        if iteration in rounds_after:
            reference.run_round(OUTER_LR)
    return reference.run_round()
