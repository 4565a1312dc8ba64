"""Tests first- and higher-order derivatives through pipeline calls, and the warnings when a call detaches its input."""

import functools

import pytest
import torch
from torch import func
from torch.autograd import forward_ad

import ptcollect as pc
from tests.support.forward_ad import load_forward_ad
from tests.support.ranks import on_ranks

load_forward_ad()

RING = pc.ring_reduce()
MEAN = pc.chain(pc.bucketize(), RING)
X = torch.randn(3, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
close = functools.partial(torch.testing.assert_close, rtol=1e-10, atol=1e-12)


def tape_grad(function):
    def gradient(x):
        x = x if x.requires_grad else x.clone().requires_grad_()
        return torch.autograd.grad(function(x), x, create_graph=True)[0]

    return gradient


def tape_jvp(function, primals, tangents):
    with forward_ad.dual_level():
        return forward_ad.unpack_dual(function(forward_ad.make_dual(*primals, *tangents)))


def stacked_mean(x, weight=None):
    share = 1 if weight is None else (weight / weight.mean()).unsqueeze(1)
    return (x * share).mean(0).expand_as(x)


def run_programs(x, mean, grad=func.grad, jvp=func.jvp):
    """Differentiate several test functions that average across ranks with `mean`, and return the results by name.

    The results are a gradient, a MAML meta-gradient, a gradient with respect to the averaging weight, an HVP and a JVP.
    `x` is one rank's input. If `mean` is the reference `stacked_mean`, `x` stacks all ranks' inputs, and the losses are
    summed over the ranks.
    """

    def loss(p):
        return (p.sin() * p).sum()

    def mixed(p):
        return mean(p * p).sin() * p

    gradient = grad(lambda p: mixed(p).sum())
    return {
        "grad": gradient(x),
        "maml": grad(lambda p: loss(p - 0.3 * mean(grad(loss)(p))))(x),
        "weight": grad(lambda w: loss(x - mean(x * x, weight=w)))(1 + x[..., 0] ** 2),
        "hvp": grad(lambda p: (gradient(p) * x).sum())(x),
        "jvp": jvp(mixed, (x,), (x + 1,))[1],
    }


def hessian_rows(mean):
    return func.hessian(lambda p: (mean(p * p).sin() * p).sum())


@on_ranks(3)
def test_torch_func_and_autograd_derivatives_on_real_ranks_match_the_reference(rank, n):
    expected = {name: value[rank] for name, value in run_programs(X, stacked_mean).items()}
    close(run_programs(X[rank], MEAN), expected)
    close(run_programs(X[rank], functools.partial(MEAN, differentiable=True), tape_grad, tape_jvp), expected)
    close(tape_jvp(MEAN, (X[rank],), (X[rank],))[1], X.mean(0))
    close(hessian_rows(MEAN)(X[rank]), hessian_rows(stacked_mean)(X).sum(2)[rank])  # all ranks move at once


def test_derivatives_inside_and_outside_vmap_match_the_reference():
    expected = run_programs(X, stacked_mean)
    close(pc.vmap(run_programs)(X, MEAN), expected)
    around = pc.vmap(lambda x, weight: MEAN(x, weight=weight))
    for transforms in ((), (tape_grad, tape_jvp)):
        close(run_programs(X, lambda x, weight=None: around(x, weight), *transforms), expected)
    close(hessian_rows(pc.vmap(MEAN))(X), hessian_rows(stacked_mean)(X))


class lossless(pc.Codec):
    """A lossless codec, for which the straight-through gradient is exact."""

    def wire_bytes(self, numel):
        return 8 * numel

    def encode(self, x, key):
        return x.clone().view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.view(dtype)


async def take_from(x, comm, distance):
    source, target = (comm.rank - distance) % comm.size, (comm.rank + distance) % comm.size
    return comm.decode((await comm.exchange(send={target: comm.encode(x)}, recv={source: x.numel()}))[source])


@pc.reducer(consensus=False, averages=False)
async def shift_left(x, comm):
    return await take_from(x, comm, -1)


@pc.reducer(consensus=False, averages=False, transpose=shift_left)
async def shift_right(x, comm):
    return await take_from(x, comm, 1)


LOSSLESS = pc.compress(lossless())
UNROLLED = [
    pc.chain(pc.momentum(0.5), pc.gossip_avg(step_size=0.7)),
    pc.chain(pc.diloco(2), RING),
    pc.chain(pc.diloco(1), pc.gossip_avg()),
    pc.chain(pc.streaming_diloco(2, delay=1, alpha=0.5), RING),
    pc.push_sum({0: [1, 2], 1: [2], 2: [0]}),
    pc.chain(pc.error_feedback(0.9, mix=0.5, keep=0.3), pc.tiles(2, basis="dct"), LOSSLESS, RING),
    pc.chain(pc.error_feedback(), LOSSLESS, pc.gossip_avg("ring", step_size=0.5)),
    pc.chain(pc.partition({"a": pc.chain(), "*": RING}), pc.clip_by_global_norm(0.5)),
    shift_right(),
]


def unroll(sync, x, **options):
    tree = {"a": x[:1], "b": x[1:]}
    state = sync.init(RING(tree, **options), **options)
    for _ in range(4):
        tree, state = sync.update({path: leaf.sin() + x[0] for path, leaf in tree.items()}, state, **options)
    return (torch.cat([tree["a"], tree["b"]]) * x).sum()


@on_ranks(3, sync=UNROLLED)
def test_derivatives_through_state_match_finite_differences(rank, n, sync):
    x, direction = X[rank], X[rank].cos()
    gradient = tape_grad(lambda p: unroll(sync, p, differentiable=True))(x).detach()
    slope = (unroll(sync, x + 1e-6 * direction) - unroll(sync, x - 1e-6 * direction)) / 2e-6
    close(RING(gradient @ direction), RING(slope), rtol=1e-6, atol=1e-8)
    if rank == 0:  # second order on virtual ranks, which cost less
        virtual = pc.vmap(func.grad(functools.partial(unroll, sync)))
        gradients, pull_back = func.vjp(virtual, X)
        close(gradient, gradients[0])
        curvature = (virtual(X + 1e-6 * X.cos()) - virtual(X - 1e-6 * X.cos())) / 2e-6
        close(pull_back(X.cos())[0], curvature, rtol=1e-6, atol=1e-7)


def test_a_custom_reducer_has_no_derivative_until_it_declares_one():
    with pytest.raises(pc.PipelineError, match=r"shift_left\(\) has no derivative.*transpose="):
        func.jacrev(pc.vmap(shift_left()))(X)
    close(func.grad(lambda x: (pc.vmap(shift_left())(x, differentiable=False) * x).sum())(X), X.roll(-1, 0))
    with pytest.raises(pc.PipelineError, match="uncalled @reducer"):
        pc.reducer(transpose=shift_left())(shift_right.function)


@on_ranks(2)
def test_gradients_are_correct_with_expanded_complex_integer_and_missing_leaves(rank, n):
    x = X[rank].clone().requires_grad_()
    tree = {"expanded": x[0].expand(2), "complex": x * 1j, "count": torch.tensor(2 * rank), "rare": None if rank else x}
    out = MEAN(tree, differentiable=True, missing="zeros", loss_scale=4.0)
    (out["expanded"][1] + out["complex"].imag.sum() + out["rare"].mul_(3).sum()).backward()
    assert out["count"] == 1
    assert x.grad.tolist() == ([2, 1, 1, 1] if rank else [5, 4, 4, 4])
    assert func.grad(lambda p: pc.clip_by_global_norm(1.0)(p).sum())(torch.zeros(2)).tolist() == [1, 1]


@on_ranks(2)
def test_torch_vmap_sends_a_batch_in_one_exchange_unless_a_codec_would_mix_its_samples(rank, n):
    with pc.traffic() as sent:
        close(func.vmap(pc.all_gather_avg(), in_dims=1)(X + rank), X.T + 0.5)
    assert sent.rounds == 1
    sync = pc.chain(pc.error_feedback(), pc.compress(pc.codecs.topk(0.25)), pc.gossip_avg("ring"))
    batch, state = X + rank, sync.init(X[0])
    batch[1, 0] = torch.nan if rank else 1.0

    def step(x):
        out, after = sync.update(x, state)
        return torch.cat([out, after["error_feedback"]["estimate"]["<tensor>"]])

    close(func.vmap(step)(batch), torch.stack([step(x) for x in batch]), equal_nan=True)


@on_ranks(2)
def test_mismatched_differentiable_calls_and_invalid_weights_raise(rank, n):
    x = X[rank].clone().requires_grad_()
    first, second, third = (MEAN(x, differentiable=True).sum() for _ in range(3))
    with pytest.raises(pc.TreeMismatchError, match="the backward pass of ring_reduce"):
        MEAN(x) if rank else first.backward()
    with pytest.raises(pc.TreeMismatchError, match="must run for the same calls"):
        (second if rank else third).backward()
    with pytest.raises(pc.TreeMismatchError, match="a differentiable or batched call"):
        MEAN(x, differentiable=bool(rank))
    with pytest.raises(ValueError if rank else pc.PeerLostError, match="non-negative"):
        MEAN(x, weight=torch.tensor(-1.0 if rank else 1.0), differentiable=True)
    with pytest.raises(ValueError, match="all ranks are zero"):
        MEAN(x, weight=torch.tensor(0.0), differentiable=True)
    assert tape_grad(lambda p: MEAN(p, differentiable=True).sum())(x).tolist() == [1] * 4


@on_ranks(2)
def test_a_call_that_cannot_be_differentiated_raises(rank, n):
    x = X[rank].clone().requires_grad_()
    with pytest.raises(pc.PipelineError, match="use update"):
        MEAN.start(x, differentiable=True)
    with pytest.raises(pc.PipelineError, match="works in place"):
        pc.sync_params(MEAN, [x], differentiable=True)
    with pytest.raises(TypeError, match="True or False"):
        MEAN(x, differentiable="yes")


def test_simulate_has_no_derivative():
    def simulated(x):
        return (pc.simulate(MEAN, list(x)).trees[0] * x).sum()

    for differentiate in (tape_grad, func.grad, lambda f: lambda x: tape_jvp(f, (x,), (x,))):
        with pytest.raises(pc.PipelineError, match=r"use pc\.vmap"):
            differentiate(simulated)(X)
    with pytest.raises(pc.PipelineError, match="batched"):
        func.vmap(simulated)(X[None])


@on_ranks(2)
def test_a_differentiable_call_takes_a_function_as_its_weight(rank, n):
    x = X[rank].clone().requires_grad_()
    mean = MEAN(x, weight=lambda: 1 + 2 * rank, differentiable=True)
    torch.testing.assert_close(mean, (X[0] + 3 * X[1]) / 4)
    mean.sum().backward()
    torch.testing.assert_close(x.grad, torch.full_like(x, n * (1 + 2 * rank) / 4))
