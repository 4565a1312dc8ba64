"""Test the call options for missing gradients, rank weights and mesh axes with each reducer."""

from __future__ import annotations

import pytest
import torch

import ptcollect as pc
from tests.laws.runs import (
    MEANS,
    RING,
    every_mean,
    every_reducer,
    simulate_consensus,
)
from tests.support import oracle
from tests.support.checks import all_of
from tests.support.oracle import leaves
from tests.support.tables import make

# None leaves --------------------------------------------------------------------------------------------------------


@every_reducer
def test_leaf_that_is_none_on_every_rank_stays_none(pipeline):
    results = pc.simulate(pipeline, [{"w": torch.ones(1), "unused": None}] * 3).trees
    assert all(each["unused"] is None for each in results)


@every_reducer
def test_leaf_that_is_none_on_some_ranks_raises(pipeline):
    inputs = [
        {"w": torch.ones(1), "x": torch.ones(3)},
        {"w": torch.ones(1), "x": None},
        {"w": torch.ones(1), "x": None},
    ]
    with pytest.raises(
        pc.TreeMismatchError, match=all_of("'x'", "None", "rank 1", "rank 0", "(3,)", 'missing="zeros"')
    ):
        pc.simulate(pipeline, inputs)


@every_mean
def test_missing_zeros_option_counts_none_leaves_as_zeros(mean):
    # A leaf that only some ranks use counts as zeros on the others; an unused leaf stays None (pytorch#28294).
    three = torch.tensor([3.0, 6.0, 9.0])
    inputs = [
        {"a": None, "b": three, "c": None, "d": three},
        {"a": None, "b": None, "c": three, "d": three},
        {"a": None, "b": None, "c": three, "d": three},
    ]
    for result in pc.simulate(mean, inputs, missing="zeros").trees:
        assert result["a"] is None
        assert {name: result[name].tolist() for name in "bcd"} == {"b": [1, 2, 3], "c": [2, 4, 6], "d": [3, 6, 9]}


def test_shape_mismatch_raises_even_with_the_missing_zeros_option():
    inputs = [{"x": None, "y": torch.ones(2)}, {"x": torch.ones(2), "y": torch.ones(3)}]
    with pytest.raises(pc.TreeMismatchError, match=all_of("'y'", "(2,)", "(3,)")):
        pc.simulate(pc.ring_reduce(), inputs, missing="zeros")


# Weights ------------------------------------------------------------------------------------------------------------


@every_mean
def test_rank_weights_give_the_weighted_mean(mean):
    assert simulate_consensus(mean, [torch.tensor([1.0]), torch.tensor([5.0])], weights=[1, 3]).tolist() == [4.0]
    inputs = [torch.tensor([3.0]), torch.tensor([7.0]), torch.tensor([100.0])]
    assert simulate_consensus(mean, inputs, weights=[2, 2, 0]).tolist() == [5.0]
    assert simulate_consensus(mean, inputs[:2], weights=[0.25, 0.75]).tolist() == [6.0]
    assert simulate_consensus(mean, inputs[:1], weights=[7]).tolist() == [3.0]
    counted = [torch.tensor([True, False]).sum(), torch.ones(3).sum()]
    assert simulate_consensus(mean, [torch.tensor([1.0]), torch.tensor([5.0])], weights=counted).tolist() == [4.0]


@every_mean
@pytest.mark.parametrize("tree", ["strided", "expanded"])
def test_weighted_mean_is_correct_for_strided_and_expanded_leaves(mean, tree):
    inputs = [make(tree, rank) for rank in range(2)]
    got = pc.simulate(mean, inputs, weights=[1, 3]).trees[0]
    for one, other, leaf in zip(leaves(inputs[0]), leaves(inputs[1]), leaves(got), strict=True):
        right = (one.double() + 3 * other.double()) / 4
        bound = 8 * oracle.eps(leaf.dtype) * (one.double().abs() + other.double().abs())
        assert ((leaf.double() - right).abs() <= bound).all()


def test_weighted_mean_is_correct_with_compression_and_clipping():
    inputs = [torch.tensor([1.0]), torch.tensor([5.0])]
    sync = pc.chain(pc.bucketize(), pc.compress("bf16"), pc.ring_reduce())
    assert simulate_consensus(sync, inputs, weights=[1, 3]).tolist() == [4.0]
    # Leading maps run on the gradient as it is, trailing ones on the weighted mean.
    before = pc.chain(pc.clip_by_value(2.0), pc.all_to_all_avg())
    assert simulate_consensus(before, inputs, weights=[1, 3]).tolist() == [(1 + 3 * 2) / 4]
    after = pc.chain(pc.all_to_all_avg(), pc.clip_by_value(2.0))
    assert simulate_consensus(after, inputs, weights=[1, 3]).tolist() == [2.0]


def test_unequal_weights_do_not_modify_the_inputs():
    inputs = [{"w": torch.ones(3)}, {"w": torch.ones(3)}]
    pc.simulate(pc.ring_reduce(), inputs, weights=[1, 3])
    assert inputs[0]["w"].tolist() == inputs[1]["w"].tolist() == [1.0] * 3


def test_weights_raise_for_broadcast_and_gather():
    # The root's tensor is copied, not averaged, so scaling it by the root's weight would silently corrupt it.
    for pipeline in (pc.broadcast(), pc.gather_avg(), pc.chain(pc.bucketize(), pc.broadcast(root=1))):
        with pytest.raises(
            ValueError, match=all_of("weight", "broadcast" if "broadcast" in repr(pipeline) else "gather")
        ):
            pc.simulate(pipeline, [torch.ones(1), torch.ones(1)], weights=[1, 3])


@every_mean
def test_representable_weighted_mean_has_no_intermediate_overflow(mean):
    inputs = [torch.full((2,), 40000.0, dtype=torch.float16)] * 2
    assert simulate_consensus(mean, inputs, weights=[1, 9]).tolist() == pytest.approx(
        [40000.0] * 2, rel=4 * oracle.eps(torch.float16)
    )


def test_invalid_weights_and_weighted_sums_raise():
    inputs = [torch.ones(1)] * 2
    for pipeline in (*MEANS, RING):
        with pytest.raises(ValueError, match=all_of("weight", "zero")):
            pc.simulate(pipeline, inputs, weights=[0, 0])
    for weight in (-1.0, float("nan"), float("inf")):
        with pytest.raises(ValueError, match=all_of("weight", "finite and not negative", str(weight))):
            pc.simulate(pc.ring_reduce(), inputs, weights=[1.0, weight])
    for pipeline in (pc.ring_reduce(op="sum"), pc.chain(pc.bucketize(), pc.all_reduce(op="sum"))):
        with pytest.raises(ValueError, match=all_of("weight", 'op="sum"', 'op="mean"')):
            pc.simulate(pipeline, inputs, weights=[1, 1])


# Axes of a mesh -----------------------------------------------------------------------------------------------------

FACTORIES = (pc.ring_reduce, pc.all_to_all_avg, pc.all_gather_avg, pc.all_reduce)


@pytest.mark.parametrize("wrap", [pc.chain(), pc.bucketize(8), pc.chain(pc.bucketize(), pc.compress("bf16"))], ids=repr)
@pytest.mark.parametrize("factory", FACTORIES, ids=lambda factory: factory.__name__)
def test_reducing_along_a_mesh_axis_equals_reducing_each_group_separately(factory, wrap):
    inputs = [{"w": torch.tensor([1.0, 3.0, 5.0]) * 10**rank, "b": torch.tensor(float(rank))} for rank in range(6)]
    rows, columns = ((0, 1, 2), (3, 4, 5)), ((0, 3), (1, 4), (2, 5))
    for axis, groups in (("local", rows), ("node", columns)):
        pipeline = pc.chain(wrap, factory(axis=axis))
        results = pc.simulate(pipeline, inputs, axes={"node": 2, "local": 3}).trees
        for group in groups:
            alone = pc.simulate(pc.chain(wrap, factory()), [inputs[rank] for rank in group]).trees
            assert all(oracle.same_bits(results[rank], alone[i]) for i, rank in enumerate(group))


def test_reducing_both_mesh_axes_in_sequence_gives_the_global_mean():
    inputs = [torch.tensor([float(10**rank)]) for rank in range(4)]
    axes = {"node": 2, "local": 2}
    for one, other in (("node", "local"), ("local", "node")):
        both = pc.chain(pc.bucketize(), pc.ring_reduce(axis=one), pc.all_to_all_avg(axis=other))
        assert simulate_consensus(both, inputs, axes=axes).tolist() == [1111 / 4]


def test_root_is_an_index_along_the_mesh_axis():
    inputs = [torch.tensor([float(rank)]) for rank in range(6)]
    axes = {"node": 3, "local": 2}
    spread = pc.simulate(pc.broadcast(root=2, axis="node"), inputs, axes=axes).trees
    assert [leaf.item() for leaf in spread] == [4, 5, 4, 5, 4, 5]
    gathered = pc.simulate(pc.gather_avg(root=1, axis="local"), inputs, axes=axes).trees
    assert [leaf.item() for leaf in gathered] == [0, 0.5, 2, 2.5, 4, 4.5]


def test_missing_or_unknown_mesh_axis_raises():
    inputs = [torch.ones(2)] * 4
    axes = {"node": 2, "local": 2}
    for factory in (*FACTORIES, pc.gather_avg, pc.broadcast):
        with pytest.raises(pc.PipelineError, match=all_of(factory.__name__, "'node', 'local'", "axis='node'")):
            pc.simulate(factory(), inputs, axes=axes)
        with pytest.raises(pc.PipelineError, match=all_of(factory.__name__, "'lokal'", "'node', 'local'")):
            pc.simulate(factory(axis="lokal"), inputs, axes=axes)
        with pytest.raises(pc.PipelineError, match=all_of(factory.__name__, "'node'", "Pass the DeviceMesh as group=")):
            pc.simulate(factory(axis="node"), inputs)
    with pytest.raises(ValueError, match=all_of("require 4 ranks", "got 3 trees")):
        pc.simulate(pc.ring_reduce(axis="node"), inputs[:3], axes=axes)


def test_weights_are_normalized_over_the_whole_mesh():
    inputs = [torch.tensor([1.0]), torch.tensor([1.0]), torch.tensor([5.0]), torch.tensor([5.0])]
    both = pc.chain(pc.ring_reduce(axis="node"), pc.ring_reduce(axis="local"))
    assert simulate_consensus(both, inputs, axes={"node": 2, "local": 2}, weights=[1, 1, 3, 3]).tolist() == [4.0]


def test_weights_are_normalized_among_the_ranks_that_reduce_a_leaf_together():
    inputs = [{"w": torch.tensor([10.0**rank]), "own": torch.tensor([1.0 + rank])} for rank in range(4)]
    axes, weights = {"node": 2, "local": 2}, [1, 3, 2, 2]
    only_w = pc.partition({"w": pc.ring_reduce(axis="local"), "*": pc.chain()})
    run = pc.simulate(only_w, inputs, axes=axes, weights=weights)
    assert [tree["w"].item() for tree in run.trees] == [31 / 4, 31 / 4, 550, 550]
    assert [tree["own"].item() for tree in run.trees] == [1, 2, 3, 4]


@pytest.mark.parametrize("reducer", [pc.senders_avg(), pc.capped_avg(), pc.median_avg()], ids=repr)
def test_weights_raise_for_nonlinear_reducers(reducer):
    with pytest.raises(ValueError, match=all_of("weight", repr(reducer), "leave the weight out")):
        pc.simulate(reducer, [torch.ones(2)] * 3, weights=[1, 2, 3])


def test_shape_mismatch_on_a_mesh_names_the_differing_ranks():
    inputs = [{"w": torch.ones(3)}] * 3 + [{"w": torch.ones(4)}]
    both = pc.chain(pc.ring_reduce(axis="node"), pc.ring_reduce(axis="local"))
    # The error compares rank 3 with the first rank that it exchanges leaves with.
    for pipeline, first in ((both, 0), (pc.ring_reduce(axis="node"), 1), (pc.ring_reduce(axis="local"), 2)):
        with pytest.raises(pc.TreeMismatchError, match=all_of("'w'", f"rank {first}", "rank 3", "(3,)", "(4,)")):
            pc.simulate(pipeline, inputs, axes={"node": 2, "local": 2})
