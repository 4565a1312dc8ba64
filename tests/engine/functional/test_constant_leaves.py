"""Tests that in a differentiable call, a result requires grad if its input leaf requires grad on any rank."""

import torch

import ptcollect as pc
from tests.support.ranks import on_ranks

SUM = pc.chain(pc.bucketize(), pc.ring_reduce("sum"))


@on_ranks(1, 2)
def test_the_result_of_a_detached_leaf_is_detached_and_reusable_in_the_next_step(rank, n):
    for call in (pc.all_gather, SUM):
        weight, queue = torch.tensor(1.0 + rank, requires_grad=True), torch.zeros(())
        for _ in range(2):
            queries, keys = call((weight**2, weight.detach()), differentiable=True)
            assert not keys.requires_grad
            (queries.sum() * queue).backward()
            queue = keys.sum()
        assert weight.grad == 2 * weight * n * sum(range(1, n + 1))


@on_ranks(2, check=["every_step", "first", "off"])
def test_a_rank_whose_leaf_does_not_require_grad_still_contributes_to_its_peers_gradient(rank, n, check):
    for _ in range(2):
        leaves = [torch.ones(1, requires_grad=index == rank) for index in range(n)]
        (10**rank * sum(SUM(leaves, differentiable=True, check=check))).backward()
        assert leaves[rank].grad == 11


@on_ranks(2, is_missing=[False, True])
def test_a_rank_whose_only_input_is_none_or_constant_still_takes_part_in_backward(rank, n, is_missing):
    leaf = torch.ones(1, requires_grad=rank == 0)
    (10**rank * SUM(None if rank and is_missing else leaf, differentiable=True, missing="zeros")).backward()
    assert leaf.grad is None if rank else leaf.grad == 11


def test_a_constant_leafs_result_is_differentiable_after_global_norm_clipping():
    x = torch.tensor(3.0, requires_grad=True)
    pc.clip_by_global_norm(1.0)([x, torch.tensor(4.0)], differentiable=True)[1].backward()
    torch.testing.assert_close(x.grad, torch.tensor(-3 * 4 / 5**3))
