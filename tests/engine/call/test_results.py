"""Test that the tensors returned by calling a pipeline support in-place changes and autograd like ordinary tensors."""

import torch

import ptcollect as pc
from tests.support.ranks import on_ranks

BUCKETS = pc.chain(pc.bucketize(), pc.average())
CALLS = {
    "leaves": pc.average(),
    "buckets": BUCKETS,
    "bf16": pc.chain(pc.compress("bf16"), BUCKETS),
    "started": lambda tree: BUCKETS.start(tree).wait()[0],
    "traced": lambda tree: BUCKETS(tree, differentiable=True),
    "gathered": pc.all_gather,
}


@on_ranks(2, name=list(CALLS))
def test_results_can_be_changed_in_place(rank, n, name):
    first, second, third = CALLS[name]([torch.full((2, 3), size * 3.0**rank) for size in (1, 2, 4)])
    weight = torch.ones((), requires_grad=True)
    loss = (first * weight).mean()  # saves `first` for backward
    second[0] = weight
    (loss + second.mean()).backward()
    torch.testing.assert_close(weight.grad, torch.tensor(2.5))
    assert third.detach_().mean() == 8


@on_ranks(1, 3)
def test_local_features_assigned_into_an_all_gather_result_receive_gradients(rank, n):
    features = torch.tensor([1.0 + rank, 2.0], requires_grad=True)
    rows = pc.all_gather(features.detach())
    rows[rank] = features
    rows.sum(0).prod().backward()
    assert features.grad.tolist() == [2 * n, sum(range(1, n + 1))]


@on_ranks(2, name=["buckets", "bf16", "started", "traced"])
def test_scalar_results_are_copies_and_other_results_are_views_of_the_bucket(rank, n, name):
    *grads, loss = CALLS[name]([torch.ones(500), torch.ones(500), torch.tensor(3.0**rank)])
    assert (loss.item(), loss.untyped_storage().nbytes()) == (2, 4)
    assert len({grad.untyped_storage().data_ptr() for grad in grads}) == 1


@on_ranks(2)
def test_donated_views_and_scalars_are_reduced_in_place(rank, n):
    flat = torch.full((5,), 3.0**rank)
    for result in BUCKETS([flat[0], flat[1:]], donate=True):
        result.add_(1)
    assert flat.tolist() == [3] * 5
