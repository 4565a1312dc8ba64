"""Tests that under HSDP, a backward pass through some of the layers sends only those layers' gradients.

The expected gradients come from a float64 model.
"""

from contextlib import nullcontext

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from tests.adapters.replicas import assert_equal_on_ranks
from tests.adapters.test_fsdp_steps import build_mesh
from tests.support.platforms import needs_torch
from tests.support.ranks import on_ranks

pytestmark = needs_torch("2.13", "backward through a child of FSDP2's root")

WIDTH, LAYERS = 32, 5
LAYER_BYTES = pc.codecs.sqrt8().wire_bytes(WIDTH**2)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
        self.heads = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2))

    def forward(self, x):
        return self.body(x)


def attach_to_net(pipeline, **options):
    model, mesh = Net(), build_mesh(2, 1)
    for module in (*model.body, *model.heads, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    return model, optimizer, pc.attach(pipeline, model, optimizer, **options)


def make_input(rank, index):
    return torch.randn(6, WIDTH, generator=torch.Generator().manual_seed(10 * index + rank))


def run_chunked_backward(model, head, x):
    hidden = model(x)
    chunks = [chunk.detach().requires_grad_() for chunk in hidden.chunk(2)]
    for chunk in chunks:
        head.set_requires_gradient_sync(chunk is chunks[-1], recurse=False)
        head(chunk).square().sum().backward()
    hidden.backward(torch.cat([chunk.grad for chunk in chunks]))


def assert_mean_gradients(model, heads, micro_batches):
    exact = Net().double()
    for rank, head in enumerate(heads):
        for index in range(micro_batches):
            (exact.heads[head](exact(make_input(rank, index).double())).square().sum() / len(heads)).backward()
    for param, expected in zip(model.parameters(), exact.parameters(), strict=True):
        if expected.grad is not None:
            assert (param.grad.to_local() - expected.grad).norm() < 0.03 * expected.grad.norm()
            assert_equal_on_ranks([param.grad.to_local()])


@on_ranks(2, pipeline=("sqrt8", "int8"), micro_batches=(1, 3))
def test_body_gradients_are_sent_only_in_the_last_micro_batch(rank, n, pipeline, micro_batches):
    model, optimizer, handle = attach_to_net(pipeline)
    for _ in range(3):
        optimizer.zero_grad()
        before = handle.metrics()["bytes"]
        for index in range(micro_batches):
            model.set_requires_all_reduce(index == micro_batches - 1)
            run_chunked_backward(model, model.heads[0], make_input(rank, index))
        assert_mean_gradients(model, (0, 0), micro_batches)
        optimizer.step()
    # As in stock HSDP of torch 2.16, the head's last pass also sends what the body has accumulated.
    body_passes = 1 if micro_batches == 1 else 2
    assert handle.metrics()["bytes"] - before == (micro_batches + 1 + body_passes * LAYERS) * LAYER_BYTES


@on_ranks(2)
def test_replicas_may_use_different_heads(rank, n):
    model, _, handle = attach_to_net("sqrt8")
    for index, context in enumerate((nullcontext, handle.no_sync, nullcontext)):
        with context():
            run_chunked_backward(model, model.heads[rank], make_input(rank, index))
    assert_mean_gradients(model, (0, 1), 3)


@on_ranks(2, uses_handle=(False, True))
def test_all_accumulated_gradients_are_averaged_when_the_last_backward_covers_only_the_head(rank, n, uses_handle):
    model, _, handle = attach_to_net("sqrt8")
    model.set_requires_all_reduce(uses_handle)
    with handle.no_sync() if uses_handle else nullcontext():
        model.heads[0](model(make_input(rank, 0))).square().sum().backward()
    model.set_requires_all_reduce(True)
    model.heads[0](model(torch.zeros(1, WIDTH)).detach()).sum().backward()
    assert_mean_gradients(model, (0, 0), 1)


@on_ranks(2, pipeline=("int8", "chain(bucketize(), ring_reduce())"), check=("every_step", "off"))
def test_gradients_are_averaged_when_some_replicas_bypass_the_fsdp_root(rank, n, pipeline, check):
    model, optimizer, _ = attach_to_net(pipeline, check=check)
    for bypassing in ((), (1,), (), (0,), (0, 1), ()):
        optimizer.zero_grad()
        forward = model.body if rank in bypassing else model
        model.heads[0](forward(make_input(rank, 0))).square().sum().backward()
        assert_mean_gradients(model, (0, 0), 1)
        optimizer.step()


@on_ranks(2)
def test_gradients_stay_correct_when_one_rank_unexpectedly_runs_a_partial_pass(rank, n):
    model, optimizer, _ = attach_to_net("sqrt8")
    exact = Net().double()
    sum(exact(make_input(each, 0).double()).square().sum() / n for each in range(n)).backward()
    for step in range(5):
        optimizer.zero_grad()
        forward = model.body if (step, rank) == (3, 1) else model
        forward(make_input(rank, 0)).square().sum().backward()
        grad, expected = model.body[0].weight.grad.to_local(), exact.body[0].weight.grad
        assert (grad - expected).norm() < 0.03 * expected.norm()
        optimizer.step()
