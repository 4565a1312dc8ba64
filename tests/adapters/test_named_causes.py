"""The messages about common mistakes in a training loop name their cause."""

from contextlib import nullcontext

import pytest
import torch

import ptcollect as pc
from tests.support.ranks import on_ranks


@on_ranks(2, uses_attach=(True, False))
def test_the_error_for_a_parameter_that_one_rank_freezes_names_that_cause(rank, n, uses_attach):
    model = torch.nn.Linear(8, 2)
    model.bias.requires_grad_(rank == 0)

    def train():
        if uses_attach:
            pc.attach("sqrt8", model)
        model(torch.randn(4, 8)).sum().backward()
        pc.sync_grads(pc.average(), model)

    with pytest.raises(pc.TreeMismatchError, match=r"'bias'.*rank 1 has no such leaf.*frozen.*requires_grad"):
        train()


@on_ranks(2)
def test_the_error_names_no_sync_which_ends_the_drift_of_unequal_micro_batches(rank, n):
    def train(*, uses_no_sync):
        torch.manual_seed(rank)
        model = torch.nn.Linear(8, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        handle = pc.attach("sqrt8", model, optimizer)
        for step in range(10):
            optimizer.zero_grad()
            for remaining in reversed(range(2 + (step + rank) % 2)):
                with handle.no_sync() if uses_no_sync and remaining else nullcontext():
                    model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
        handle.remove()

    with pytest.raises(pc.TreeMismatchError, match=r"unequal numbers of micro-batches.*no_sync\(\)"):
        train(uses_no_sync=False)
    train(uses_no_sync=True)
