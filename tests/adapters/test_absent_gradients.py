"""Gradients that a rank lacks, and gradients whose parameters were frozen after backward."""

from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.adapters.checks import comparison
from tests.adapters.replicas import assert_close
from tests.support.ranks import on_ranks


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.convs = nn.Sequential(nn.Conv2d(4, 8, 3), nn.Conv2d(8, 8, 3)).to(memory_format=torch.channels_last)
        self.transposed = nn.Parameter(torch.randn(3, 4).T)

    def forward(self, rank):
        inputs = torch.randn(2, 4, 8, 8, generator=torch.Generator().manual_seed(rank))
        return (self.convs(inputs) @ self.transposed if rank else self.convs[0](inputs)).square().mean()


def make_contiguous(grads):
    return {name: grad.contiguous() for name, grad in grads.items()}


@on_ranks(2, 3, use=("call", "sync_grads", "unchecked", "custom stage", "attach"))
def test_a_missing_gradient_gets_the_layout_that_fused_optimizers_need(rank, n, use):
    expected, model, pipeline = Branches(), Branches(), pc.parse("dense")
    ddp = DistributedDataParallel(expected, find_unused_parameters=True)
    ddp(rank).backward()
    if use == "attach":
        pc.attach(pipeline, model)
    model(rank).backward()
    if use == "call":
        grads = pipeline({name: param.grad for name, param in model.named_parameters()}, missing="zeros")
        for name, param in model.named_parameters():
            param.grad = grads[name]
    elif use == "custom stage":
        pc.sync_grads(pc.chain(pipeline, pc.stateless(make_contiguous)), model)
    elif use != "attach":
        pc.sync_grads(pipeline, model, check="off" if use == "unchecked" else "every_step")
    for each in (expected, model):
        torch.optim.AdamW(each.parameters(), lr=0.1, eps=1e-3, fused=True).step()
    assert [param.grad.stride() for param in model.parameters()] == [param.stride() for param in model.parameters()]
    assert_close(model, expected)


def test_zeros_for_an_expanded_leaf_are_dense():
    trees = [{"x": None}, {"x": torch.arange(3.0).expand(2, 3)}]
    filled = pc.simulate(pc.average(), trees, missing="zeros").trees[0]["x"]
    assert filled.is_contiguous()
    assert filled.tolist() == [[0, 0.5, 1]] * 2


def sync_and_step(model, params):
    pc.sync_grads("dense", model)
    torch.optim.SGD(params, lr=0.0).step()


def freeze_after_backward(rank):
    torch.manual_seed(0)
    model = nn.Linear(2, 1)
    (model(torch.ones(2)) * (rank + 1)).backward()
    model.bias.requires_grad_(False)
    return model


@on_ranks(2)
def test_a_frozen_gradient_is_skipped_and_its_step_raises(rank, n):
    model = freeze_after_backward(rank)
    with pytest.raises(pc.TreeMismatchError, match=r"'bias'.*was frozen"):
        sync_and_step(model, model.parameters())
    assert (model.weight.grad.tolist(), model.bias.grad.item()) == ([[1.5, 1.5]], rank + 1)


@on_ranks(2)
def test_a_trained_parameter_that_differs_raises_even_if_a_frozen_one_differs_first(rank, n):
    model = freeze_after_backward(rank)
    for param in model.parameters():
        param.data += rank
    with pytest.raises(pc.TreeMismatchError, match="the replicas differ: 'weight'"):
        pc.sync_grads("dense", model)


@on_ranks(2)
def test_frozen_parameters_that_differ_warn_once(rank, n):
    model = freeze_after_backward(rank)
    model.bias.data += rank
    with pytest.warns(RuntimeWarning, match="'bias' has different values.*check=\"off\""):
        pc.sync_grads("dense", model)
    pc.sync_grads("dense", model)
    assert model.weight.grad.tolist() == [[1.5, 1.5]]


@on_ranks(2)
def test_a_frozen_gradient_of_zeros_does_not_warn_and_is_rarely_read(rank, n):
    model = freeze_after_backward(rank)
    model.zero_grad(set_to_none=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with mock.patch.object(comparison, "_sample", wraps=comparison._sample) as read:
        for _ in range(40):
            pc.sync_grads("dense", model)
            optimizer.step()
    assert read.call_count == 6


@on_ranks(2)
def test_a_frozen_gradient_that_is_averaged_before_its_optimizer_steps_does_not_warn(rank, n):
    model = freeze_after_backward(rank)
    sync_and_step(model, [model.weight])
    model.requires_grad_(True)
    sync_and_step([model.bias], [model.bias])
    assert model.bias.grad.item() == 1.5
