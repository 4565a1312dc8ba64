"""Test that mismatched inputs raise a descriptive error on all ranks instead of hanging (law 11)."""

from __future__ import annotations

import random
from collections import OrderedDict
from typing import Any

import pytest
import torch

import ptcollect as pc
from tests.laws.runs import (
    counting,
    every_reducer,
)
from tests.support.checks import all_of


@every_reducer
@pytest.mark.parametrize("n", [2, 5])
@pytest.mark.parametrize(
    ("one", "other", "shown"),
    [
        # Longer than the posted receive aborts gloo, nccl#1394; shorter leaves a stale tail, pytorch#113376.
        (torch.ones(100), torch.ones(200), ("(100,)", "(200,)")),
        (torch.ones(5), torch.ones(3), ("(5,)", "(3,)")),
        (torch.ones(2, 3), torch.ones(3, 2), ("(2, 3)", "(3, 2)")),
        (torch.ones(1), torch.ones(()), ("(1,)", "()")),
        (torch.ones(0), torch.ones(4), ("(0,)", "(4,)")),
        (torch.ones(3), torch.ones(3, dtype=torch.float64), ("float32", "float64")),
        (torch.ones(3), torch.ones(3, dtype=torch.int32), ("float32", "int32")),
    ],
    ids=str,
)
def test_law_11_mismatched_shapes_or_dtypes_raise(pipeline, n, one, other, shown):
    inputs = [{"a": torch.ones(1), "b": {"w": one}} for _ in range(n - 1)] + [{"a": torch.ones(1), "b": {"w": other}}]
    message = all_of("'b.w'", "rank 0", f"rank {n - 1}", *shown, "every rank must pass the same")
    with pytest.raises(pc.TreeMismatchError, match=message):
        pc.simulate(pipeline, inputs)


OTHER_PEERS = pc.gossip_avg(
    [[0.5, 0.5, 0, 0, 0], [0.5, 0, 0.5, 0, 0], [0, 0.5, 0, 0.5, 0], [0, 0, 0.5, 0, 0.5], [0, 0, 0, 0.5, 0.5]]
)


@pytest.mark.parametrize("sizes", range(2))
def test_law_11_concurrent_leaves_of_mixed_sizes_do_not_deadlock(sizes):
    # A rank that makes fewer requests than its peers gets ahead of them, which ends in a deadlock.
    chance = random.Random(sizes)
    auto = pc.auto_reduce(doubling=400, direct=2000)
    for n in (2, 3, 5, 6, 9, 13)[sizes::2]:
        tree = {f"{chance.choice('ab')}{i}": torch.ones(chance.choice([1, 3, 50, 300, 2000])) for i in range(9)}
        for pipeline in (auto, pc.chain(pc.compress("int8"), auto), pc.partition({"a*": auto, "*": pc.broadcast()})):
            pc.simulate(pipeline, [tree] * n)
    several = pc.partition({"a*": OTHER_PEERS, "*": pc.gossip_avg("random_matching")})
    for _ in range(12):
        pc.simulate(several, [{f"{chance.choice('ab')}{i}": torch.ones(3) for i in range(9)}] * 5)


@every_reducer
def test_law_11_mismatched_pytree_structures_raise(pipeline):
    # Only some ranks raise, or it hangs: pytorch#76449.
    with pytest.raises(pc.TreeMismatchError, match=all_of("'extra'", "rank 0", "rank 1", "(2,)", "no such leaf")):
        pc.simulate(pipeline, [{"w": torch.ones(1)}, {"w": torch.ones(1), "extra": torch.ones(2)}])
    with pytest.raises(pc.TreeMismatchError, match=all_of("'extra'", "rank 0", "rank 1", "(2,)", "no such leaf")):
        pc.simulate(pipeline, [{"w": torch.ones(1), "extra": torch.ones(2)}, {"w": torch.ones(1)}])
    with pytest.raises(pc.TreeMismatchError, match=all_of("'1'", "rank 2", "no such leaf")):
        pc.simulate(pipeline, [[torch.ones(1), torch.ones(1)]] * 2 + [[torch.ones(1)]])
    with pytest.raises(ValueError, match="the tree is empty"):
        pc.simulate(pipeline, [{}, {"w": torch.ones(1)}])


@every_reducer
def test_dict_insertion_order_may_differ_between_ranks(pipeline):
    one, other = (
        {"a": torch.tensor([1.0]), "b": torch.tensor([2.0])},
        {"b": torch.tensor([4.0]), "a": torch.tensor([3.0])},
    )
    for inputs in ([one, other], [OrderedDict(one), OrderedDict(other)]):
        right = {
            "broadcast": ({"a": 1.0, "b": 2.0}, {"a": 1.0, "b": 2.0}),
            "gather_avg": ({"a": 2.0, "b": 3.0}, {"a": 3.0, "b": 4.0}),
        }
        results = pc.simulate(pipeline, inputs).trees
        for rank, result in enumerate(results):
            want = right.get(repr(pipeline).split("(")[0], ({"a": 2.0, "b": 3.0},) * 2)[rank]
            assert {key: leaf.item() for key, leaf in result.items()} == want
            assert list(result) == list(inputs[rank]), "a result keeps its own rank's order"


def test_law_11_mismatched_step_counts_raise():
    pipeline = pc.chain(counting(), pc.ring_reduce())
    tree = {"w": torch.ones(2)}
    once = pc.simulate(pipeline, [tree] * 2).states
    twice = pc.simulate(pipeline, [tree] * 2, once).states
    with pytest.raises(pc.TreeMismatchError, match=all_of("steps", "rank 0 has 1", "rank 1 has 2")):
        pc.simulate(pipeline, [tree] * 2, [once[0], twice[1]])


def test_law_11_an_exception_on_any_rank_propagates_to_the_caller():
    def refuses_negative(tree: Any) -> Any:
        if tree["w"].min() < 0:
            raise ZeroDivisionError("negative gradient")
        return tree

    pipeline = pc.chain(pc.stateless(refuses_negative), pc.ring_reduce())
    for culprit in range(3):
        inputs = [{"w": torch.full((4,), -1.0 if rank == culprit else 1.0)} for rank in range(3)]
        with pytest.raises(ZeroDivisionError, match="negative gradient"):
            pc.simulate(pipeline, inputs)


def test_law_11_string_or_sparse_leaf_raises_with_its_path():
    with pytest.raises(TypeError, match=all_of("'w'", "str", "all_gather_object")):
        pc.simulate(pc.ring_reduce(), [{"w": torch.ones(1)}, {"w": "1.0"}])
    with pytest.raises(TypeError, match=all_of("'w'", "sparse", "to_dense")):
        pc.simulate(pc.ring_reduce(), [{"w": torch.ones(2).to_sparse()}] * 2)


def test_two_leaves_with_the_same_path_raise():
    with pytest.raises(ValueError, match=all_of("same path", "'a.b'")):
        pc.simulate(pc.ring_reduce(), [{"a.b": torch.ones(1), "a": {"b": torch.ones(1)}}] * 2)
