"""Programs with calls and no flag, on real ranks, have the derivatives of one process in float64."""

import random
from functools import partial

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import ptcollect as pc
from tests.support.ranks import on_ranks

MEAN = pc.average()
BUCKETED = pc.chain(pc.bucketize(), pc.ring_reduce())
MAPPED = pc.chain(pc.stateless(torch.sin), pc.all_to_all_avg(), pc.scale(2.0))
CLIPPED = pc.chain(MEAN, pc.clip_by_global_norm(0.1))


def shift(x):
    n = dist.get_world_size()
    return pc.ppermute(x, [(rank, (rank + 1) % n) for rank in range(n)])


def weigh(xs):
    weights = torch.arange(1.0, len(xs) + 1, dtype=xs.dtype)
    return torch.tensordot(weights / weights.sum(), xs, 1).expand_as(xs)


def count_rows(n):
    """Return how many of each rank's n rows go to each rank. Some blocks are empty, and the last rank gets none."""
    return [[rank, n - rank, *[0] * (n - 2)] for rank in range(n)] if n > 2 else [[2, 0], [2, 0]]


def scale_at_experts(x, sizes, **options):
    """Send the rows away, scale them by a sum over all that their rank receives, and fetch them back."""
    rows, received = pc.ragged_all_to_all(x, sizes, **options)
    return pc.ragged_all_to_all(rows * rows.sin().sum(0), received, **options)[0]


def scale_by_destination(xs):
    n = len(xs)
    destinations = torch.stack([torch.arange(n).repeat_interleave(torch.tensor(row)) for row in count_rows(n)])
    sums = xs.new_zeros(n, 2).index_add(0, destinations.flatten(), xs.sin().flatten(0, 1))
    return xs * sums[destinations]


# Each operation maps a rank's n x 2 matrix. Its oracle maps those of all ranks, stacked.
OPERATIONS = [
    (MEAN, lambda xs: xs.mean(0).expand_as(xs)),
    (lambda x: sum(BUCKETED([x, x.cos()])), lambda xs: (xs + xs.cos()).mean(0).expand_as(xs)),
    (pc.all_reduce("sum"), lambda xs: xs.sum(0).expand_as(xs)),
    (pc.broadcast(), lambda xs: xs[0].expand_as(xs)),
    (MAPPED, lambda xs: 2 * xs.sin().mean(0).expand_as(xs)),
    (CLIPPED, lambda xs: (xs.mean(0) * 0.1 / xs.mean(0).norm().clamp(min=0.1)).expand_as(xs)),
    (lambda x: MEAN(x, weight=dist.get_rank() + 1), weigh),
    (shift, lambda xs: xs.roll(1, 0)),
    (lambda x: pc.all_to_all(x, 0, 0), lambda xs: xs.transpose(0, 1)),
    (lambda x: pc.all_gather(x[0]), lambda xs: xs[:, 0].expand_as(xs)),
    (lambda x: pc.all_gather(x[1:2], tiled=True), lambda xs: xs[:, 1].expand_as(xs)),
    (lambda x: pc.own_shard(pc.reduce_scatter("sum")(x)) * x, lambda xs: xs.sum(0).unsqueeze(1) * xs),
    (torch.tanh, torch.tanh),
    (lambda x: scale_at_experts(x, count_rows(len(x))[dist.get_rank()]), scale_by_destination),
]


def list_joint_operations(mesh, axis, ranks):
    """Return operations along the joint `axis`, which lists the `ranks` of `mesh` in that order."""
    on, n, index = {"group": mesh, "axis": axis}, len(ranks), ranks.index(dist.get_rank())
    operations = [
        (partial(pc.average(axis=axis), group=mesh), lambda xs: xs.mean(0).expand_as(xs)),
        (partial(pc.broadcast(1, axis=axis), group=mesh), lambda xs: xs[1].expand_as(xs)),
        (lambda x: pc.ppermute(x, [(each, (each + 1) % n) for each in range(n)], **on), lambda xs: xs.roll(1, 0)),
        (lambda x: pc.all_to_all(x, 0, 0, **on), lambda xs: xs.transpose(0, 1)),
        (lambda x: pc.all_gather(x[0], **on), lambda xs: xs[:, 0].expand_as(xs)),
        (lambda x: scale_at_experts(x, count_rows(n)[index], **on), scale_by_destination),
    ]
    inverse = torch.tensor(ranks).argsort()
    return [(function, lambda xs, oracle=oracle: oracle(xs[ranks])[inverse]) for function, oracle in operations]


def run_program(functions, weight):
    """Apply the first of `functions` to the leaf `weight`, and each other to a mix of two values. Return the loss."""
    values = [weight.cos(), functions[0](weight)]
    for function in functions[1:]:
        values.append(function(values[-1] * values[-2] + 0.5))
    return values[-1].square().sum()


def differentiate_twice(loss, weight):
    (gradient,) = torch.autograd.grad(loss, weight, create_graph=True)
    return torch.autograd.grad(gradient.square().sum(), weight)[0]


@on_ranks(2, 3)
def test_random_programs_have_the_first_and_second_derivatives_of_one_process(rank, n):
    check_random_programs(rank, n, OPERATIONS, range(12))


@on_ranks(4)
def test_random_programs_along_joint_axes_have_the_derivatives_of_one_process(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("a", "b"))
    operations = list_joint_operations(mesh, ("a", "b"), [0, 1, 2, 3])
    operations += list_joint_operations(mesh, ("b", "a"), [0, 2, 1, 3])
    check_random_programs(rank, n, operations, range(6))


def check_random_programs(rank, n, operations, seeds):
    for seed in seeds:
        functions, oracles = zip(*random.Random(seed).choices(operations, k=4), strict=True)
        stacked = torch.randn(n, n, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))
        weight = stacked[rank].clone().requires_grad_()
        stacked.requires_grad_()
        (expected,) = torch.autograd.grad(run_program(oracles, stacked), stacked)

        run_program(functions, weight).backward()
        torch.testing.assert_close(weight.grad, expected[rank])
        torch.testing.assert_close(torch.autograd.grad(run_program(functions, weight), weight)[0], expected[rank])
        for use_reentrant in (False, True):
            weight.grad = None
            checkpoint(run_program, functions, weight, use_reentrant=use_reentrant).backward()
            torch.testing.assert_close(weight.grad, expected[rank])
        second = differentiate_twice(run_program(oracles, stacked), stacked)
        torch.testing.assert_close(differentiate_twice(run_program(functions, weight), weight), second[rank])


def contrast(queries, keys, first):
    return F.cross_entropy(queries @ keys.T, torch.arange(len(queries)) + first)


@on_ranks(2, wrapper=["ddp", "attach", "attach to ddp"])
def test_a_contrastive_loss_has_the_gradients_of_one_process_under_a_wrapper(rank, n, wrapper):
    torch.manual_seed(0)
    inputs = torch.randn(n, 3, 4, dtype=torch.float64)
    model = encoder = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2)).double()
    features = encoder(inputs.flatten(0, 1))
    expected = torch.autograd.grad(contrast(features, features, 0), list(encoder.parameters()))
    if "ddp" in wrapper:
        model = DistributedDataParallel(encoder)
    if "attach" in wrapper:
        pc.attach("dense", model)
    own = model(inputs[rank])
    contrast(own, pc.all_gather(own, tiled=True), 3 * rank).backward()
    torch.testing.assert_close(tuple(param.grad for param in encoder.parameters()), expected)


@on_ranks(2)
def test_a_gather_whose_backward_pass_would_deadlock_attach_names_the_group_to_pass(rank, n):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    handle = pc.attach("dense", model)
    with pytest.raises(pc.PtcollectError, match="new_group"):
        model[1](pc.all_gather(model[0](torch.randn(4)))).sum().backward()
    handle.remove()


class Encoder(nn.Module):
    """Self-attention with four heads. `spread` and `collect` change between shards of the tokens and of the heads."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.qkv, self.out = nn.Linear(8, 24).double(), nn.Linear(8, 8).double()

    def forward(self, tokens, spread=torch.clone, collect=torch.clone):
        query, key, value = spread(self.qkv(tokens).view(len(tokens), 3, 4, 2)).permute(1, 2, 0, 3)
        attended = F.scaled_dot_product_attention(query, key, value).transpose(0, 1)
        return self.out(collect(attended).flatten(1))


@on_ranks(4)
def test_ulysses_attention_with_gathered_negatives_trains_as_one_process_does(rank, n):
    def spread(x):
        return pc.all_to_all(x, 2, 0, tiled=True)

    def collect(x):
        return pc.all_to_all(x, 0, 1, tiled=True)

    whole, sharded = Encoder(), Encoder()
    optimizers = [torch.optim.SGD(model.parameters(), 0.5) for model in (whole, sharded)]
    for _ in range(5):
        tokens = torch.randn(12, 8, dtype=torch.float64)
        features = whole(tokens)
        contrast(features, features, 0).backward()
        own = sharded(tokens.chunk(n)[rank], spread, collect)
        contrast(own, pc.all_gather(own, tiled=True), 3 * rank).backward()
        pc.sync_grads(MEAN, sharded)
        for ours, theirs in zip(sharded.parameters(), whole.parameters(), strict=True):
            torch.testing.assert_close(ours.grad, theirs.grad)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
