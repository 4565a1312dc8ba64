"""Tests that DiLoCo refuses infinite initial weights before its first round spreads NaN."""

import warnings

import pytest
import torch
from torch import nn

import ptcollect as pc
from tests.support.ranks import on_ranks

ROUNDS = {"diloco": pc.diloco(2), "streaming": pc.streaming_diloco(2, fragments=2)}


def train_with_mask(rank, model, rounds, mask):
    with torch.no_grad():
        model.bias[0] = mask
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    handle = pc.attach(pc.chain(ROUNDS[rounds], pc.average()), model, optimizer)
    try:
        for _ in range(4):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(torch.ones(2) + rank), torch.tensor(1)).backward()
            optimizer.step()
    finally:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*the pipeline is removed with")
            handle.remove()


@on_ranks(2, rounds=list(ROUNDS))
def test_an_infinite_mask_raises_and_a_finite_one_trains(rank, n, rounds):
    torch.manual_seed(0)
    model = nn.Linear(2, 3)
    train_with_mask(rank, model, rounds, -1e9)
    assert model.bias[0] == -1e9
    with pytest.raises(pc.PtcollectError, match=r"'bias' has Inf or NaN.*-1e9"):
        train_with_mask(rank, model, rounds, -torch.inf)
    assert model.weight.isfinite().all()
    assert model.bias[1:].isfinite().all()
