"""During backward, a stage gets only the state of its bucket, so that no cost grows with the square of the leaves."""

from unittest import mock

import torch
from torch import nn

import ptcollect as pc
from ptcollect.transforms.error_feedback import ErrorFeedback
from tests.support.ranks import on_ranks
from tests.support.unusual_codecs import by_largest, derive

LEAVES = 40
CODECS = {"built-in": pc.codecs.int8(), "custom": derive(by_largest, scale_shared_by="block")()}


def build_feedback(codec):
    return pc.chain(pc.error_feedback(), pc.bucketize("4KiB"), pc.compress(codec), pc.average())


def draw_gradients(rank, step):
    return torch.randn(LEAVES, 256, generator=torch.Generator().manual_seed(10 * step + rank))


def run_backward(model, gradients):
    model.zero_grad()
    sum((param * grad).sum() for param, grad in zip(model, gradients, strict=True) if param.requires_grad).backward()


@on_ranks(2, codec=tuple(CODECS))
def test_all_buckets_together_get_each_residual_at_most_twice(rank, n, codec):
    model, sizes, update = nn.ParameterList(torch.zeros(256) for _ in range(LEAVES)), [], ErrorFeedback.update

    def record_size(self, inner, tree, state, context):
        sizes.append(len(state["residual"]))
        return update(self, inner, tree, state, context)

    handle = pc.attach(build_feedback(CODECS[codec]), model)
    with mock.patch.object(ErrorFeedback, "update", record_size):
        run_backward(model, draw_gradients(rank, 0))
    handle.remove()
    assert len(sizes) == LEAVES // 4
    assert sum(sizes) < 2 * LEAVES


@on_ranks(2)
def test_a_frozen_leaf_takes_its_residual_into_the_next_piece(rank, n):
    model = nn.ParameterList(torch.zeros(256) for _ in range(LEAVES))
    handle = pc.attach(pc.piecewise({0: build_feedback("int4"), 2: build_feedback("int8")}), model)
    exact, received = torch.zeros(LEAVES, 256, dtype=torch.float64), torch.zeros(LEAVES, 256, dtype=torch.float64)
    for step in range(5):
        model[7].requires_grad_(step in (0, 4))
        run_backward(model, draw_gradients(rank, step))
        for i, param in enumerate(model):
            if param.requires_grad:
                exact[i] += sum(draw_gradients(peer, step)[i].double() for peer in range(n)) / n
                received[i] += param.grad
    handle.remove()
    torch.testing.assert_close(received, exact, rtol=0, atol=0.04)  # only int8's last error is left; int4's is 0.3


class Scaled(pc.Transform):
    """Its state is a dict that is not keyed by the leaves' paths."""

    stateful = consensus = leafwise = True

    def init(self, inner, params):
        return {"settings": {"factor": torch.tensor(2.0)}, "inner": inner.begin(params)}

    async def update(self, inner, tree, state, context):
        scaled = {path: leaf * state["settings"]["factor"] for path, leaf in tree.items()}
        mean, inner_state = await inner.apply(scaled, state["inner"], context)
        return mean, state | {"inner": inner_state}


@on_ranks(2)
def test_a_custom_transform_gets_its_whole_state_for_every_bucket(rank, n):
    model = nn.ParameterList(torch.zeros(256) for _ in range(LEAVES))
    handle = pc.attach(pc.chain(Scaled(), pc.bucketize("4KiB"), pc.average()), model)
    run_backward(model, draw_gradients(rank, 0))
    handle.remove()
    total = sum(draw_gradients(peer, 0) for peer in range(n))
    torch.testing.assert_close(torch.stack([param.grad for param in model]), 2 * total / n)
