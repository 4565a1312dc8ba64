"""Test that a leaf which some ranks lack costs only flags once it has been described, and gives the same means."""

import random

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from ptcollect.engine.distributed.engine import _communicator_of
from tests.support.checks import all_of, new_group
from tests.support.ranks import on_ranks

MEAN = pc.chain(pc.bucketize(), pc.ring_reduce())


def make_tree(rank, step, count, share=0.4, shape=(3,)):
    """Return leaves of which a random `share` is None. In step 0, rank 0 has all, and the others have none."""
    generator = random.Random(f"{rank} {step}")
    is_missing = [generator.random() < share if step else rank > 0 for _ in range(count)]
    return [None if is_missing[i] else torch.full(shape, 10.0**rank + i) for i in range(count)]


def assert_is_mean(got, trees):
    for leaf, column in zip(got, zip(*trees, strict=True), strict=True):
        present = [each.double() for each in column if each is not None]
        torch.testing.assert_close(leaf, (sum(present) / len(trees)).float() if present else None)


@on_ranks(2, 4)
def test_a_known_tree_sends_a_few_bits_for_each_leaf(rank, n):
    group, count = new_group(), 400
    for step in range(4):
        trees = [make_tree(each, step, count) for each in range(n)]
        with pc.traffic() as sent:
            assert_is_mean(MEAN(trees[rank], missing="zeros", group=group), trees)
        assert not step or sent.agreement_bytes <= count
        run = pc.simulate(MEAN, trees, missing="zeros")
        assert (sent.bytes, sent.messages, sent.rounds) == (run.bytes[rank], run.messages[rank], run.rounds[rank])


@on_ranks(4)
def test_the_lines_of_a_mesh_remember_their_own_trees(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("stage", "replica"))
    stage, line = rank // 2, pc.chain(pc.bucketize(), pc.ring_reduce(axis="replica"))
    both = pc.chain(line, pc.bucketize(), pc.ring_reduce(axis="stage"))
    for step in range(4):
        for share in (0.4, 0.0):  # with the second, the first stage lacks nothing after step 0
            trees = [make_tree(each, step, 100 + 70 * stage, share + stage / 4) for each in range(2)]
            with pc.traffic() as sent:
                assert_is_mean(line(trees[rank % 2], missing="zeros", group=mesh), trees)
            assert not step or sent.agreement_bytes < 400
        trees = [make_tree(each, step, 50) for each in range(n)]
        with pc.traffic() as sent:
            assert_is_mean(both(trees[rank], missing="zeros", group=mesh), trees)
        assert not step or sent.agreement_bytes < 400


@on_ranks(3)
def test_remembered_leaves_hide_no_change_and_no_mismatch(rank, n):
    group = new_group()

    def average(leaf, **options):
        return MEAN({"a": torch.ones(1), "w": leaf}, group=group, **{"missing": "zeros", **options})["w"]

    values = torch.arange(6.0)
    for leaf in (values.view(2, 3), values.view(3, 2).T, values.view(2, 3), values, values.double()):
        for holder in range(n):
            mean = average(n * leaf if rank == holder else None)
            torch.testing.assert_close(mean, leaf, check_stride=True)
    assert average(None) is None
    with pytest.raises(pc.TreeMismatchError, match=all_of("'w'", "(6,)", "(7,)")):
        average([None, values.double(), torch.ones(7).double()][rank])
    with pytest.raises(pc.TreeMismatchError, match='pass missing="zeros"'):
        average(values.double() if rank else None, missing="error")
    with pytest.raises(pc.TreeMismatchError, match="pass a number on all ranks"):
        average(1.0 if rank else None)
    torch.testing.assert_close(average(None if rank else n * values.double()), values.double())


@on_ranks(2)
def test_ranks_that_remember_different_leaves_start_over(rank, n):
    group = new_group()
    memory = _communicator_of(group).endpoint.known_trees
    for step, is_described in ((0, True), (1, False), (0, True), (2, False)):
        if is_described and rank:  # as if a call had failed here, just before this rank stored them
            memory.clear()
        trees = [make_tree(each, step, 40) for each in range(n)]
        with pc.traffic() as sent:
            assert_is_mean(MEAN(trees[rank], missing="zeros", group=group), trees)
        assert (sent.agreement_bytes > 200) == is_described
    for count in range(1, 30):
        MEAN(make_tree(rank, 0, count), missing="zeros", group=group)
    assert len(memory) <= 16
