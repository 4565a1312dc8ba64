"""Test the buckets that reducers make by themselves: of Python scalars, and under `average` of all small leaves."""

import math
import random

import pytest
import torch

import ptcollect as pc
from tests.support.ranks import on_ranks

FIXED_ORDER = [pc.average(), pc.all_to_all_avg(), pc.all_gather_avg(), pc.gather_avg(), pc.median_avg()]
FIXED_ORDER += [pc.all_reduce("max"), pc.broadcast(1)]
VARYING_ORDER = [pc.ring_reduce(), pc.all_reduce("sum"), pc.auto_reduce()]


def make_numbers(rank):
    generator = random.Random(rank)
    return [*(generator.gauss(0, 1) for _ in range(18)), math.nan if rank else 1.0, math.inf]


@pytest.mark.parametrize("nodes", [[0, 0], [0] * 5, [0, 0, 0, 1, 1, 1, 1], [0, 1, 2, 3, 4, 5, 5]], ids=str)
@pytest.mark.parametrize("reducer", FIXED_ORDER + VARYING_ORDER, ids=repr)
def test_bucketed_scalars_give_the_same_results_as_separate_calls(reducer, nodes):
    trees = [make_numbers(rank) for rank in range(len(nodes))]
    together = pc.simulate(reducer, trees, nodes=nodes)
    separate = [pc.simulate(reducer, column, nodes=nodes) for column in zip(*trees, strict=True)]
    expected = [[run.trees[rank] for run in separate] for rank in range(len(nodes))]
    tolerance = 0 if reducer in FIXED_ORDER else 1e-14
    torch.testing.assert_close(together.trees, expected, rtol=0, atol=tolerance, equal_nan=True)
    assert max(together.rounds) == max(separate[0].rounds)


def test_a_non_elementwise_reducer_gets_each_scalar_separately():
    trees = [[1.0, 100.0], [2.0, 1.0], [90.0, 2.0]]
    expected = [pc.simulate(pc.capped_avg(), column).trees[0] for column in zip(*trees, strict=True)]
    assert pc.simulate(pc.capped_avg(), trees).trees[0] == expected


@on_ranks(3)
def test_traffic_for_scalars_mixed_with_tensors_matches_simulate(rank, n):
    trees = [[torch.full((3,), 3.0 * each), *(3 * each * index for index in range(10))] for each in range(n)]
    for reducer, factor in ((pc.average(), 3), (pc.ring_reduce("sum"), 9)):
        with pc.traffic() as sent:
            tensor, *numbers = reducer(trees[rank])
        assert (tensor.tolist(), numbers) == ([factor] * 3, [factor * index for index in range(10)])
        run = pc.simulate(reducer, trees)
        assert (sent.bytes, sent.messages, sent.rounds) == (run.bytes[rank], run.messages[rank], run.rounds[rank])
        assert sent.messages == 2 * 2 * (n - 1)  # two buckets
    assert pc.average()([rank, 4.0 * rank], weight=[1, 1, 2][rank]) == [1.25, 5]


def make_tree(rank):
    generator = torch.Generator().manual_seed(rank)
    tree = {f"w{i}": torch.randn(i % 5, 30, generator=generator) for i in range(40)}
    tree |= {f"metric{i}": torch.randn((), generator=generator) for i in range(10)}
    return tree | {"transposed": torch.randn(3, 5, generator=generator).T, "count": torch.tensor([4 * rank] * 8)}


@pytest.mark.parametrize("nodes", [[0, 0], [0, 0, 0], [0, 0, 1, 1]], ids=str)
@pytest.mark.parametrize(("codec", "tolerance"), [(None, 1e-6), ("bf16", 0.03)])
def test_average_packs_small_leaves_and_sends_large_ones_alone(codec, tolerance, nodes):
    trees = [make_tree(rank) | {"large": torch.full((70_000,), 1.0 + rank)} for rank in range(len(nodes))]
    pipeline = pc.average() if codec is None else pc.chain(pc.compress(codec), pc.average())
    run = pc.simulate(pipeline, trees, nodes=nodes)
    for path, leaf in run.trees[-1].items():
        mean = torch.stack([tree[path].double() for tree in trees]).mean(0)
        torch.testing.assert_close(leaf.double(), mean, rtol=0, atol=tolerance)
        assert leaf.stride() == trees[0][path].stride()
    one_of_each = [{path: tree[path] for path in ("w1", "count", "large")} for tree in trees]
    assert run.rounds == pc.simulate(pipeline, one_of_each, nodes=nodes).rounds


@pytest.mark.parametrize(
    "stage", ['compress("topk")', 'compress("int8")', 'error_feedback(), compress("bf16")', 'bucketize("1B")']
)
def test_average_packs_nothing_under_a_scale_a_selection_residuals_or_a_small_cap(stage):
    pipeline = pc.parse(f"chain({stage}, average())")
    trees = [{"a": torch.arange(600.0) + rank, "b": 1e-6 * torch.arange(600.0) * rank} for rank in range(3)]
    run = pc.simulate(pipeline, trees)
    for path in "ab":
        alone = pc.simulate(pipeline, [{path: tree[path]} for tree in trees])
        assert torch.equal(run.trees[0][path], alone.trees[0][path])
        assert run.rounds[0] == 2 * alone.rounds[0]


@on_ranks(2, 3)
def test_packed_leaves_have_the_same_counts_and_bits_everywhere(rank, n):
    trees = [make_tree(each) for each in range(n)]
    for pipeline in (pc.average(), pc.chain(pc.compress("bf16"), pc.average())):
        with pc.traffic() as sent:
            result = pipeline(trees[rank])
        run, plan = pc.simulate(pipeline, trees), pc.plan(pipeline, trees[0], world=n, link=pc.Link("1Gbit"))
        torch.testing.assert_close(result, run.trees[rank], rtol=0, atol=0)
        assert (sent.bytes, sent.messages, sent.rounds) == (run.bytes[rank], run.messages[rank], run.rounds[rank])
        assert sent.rounds == plan.rounds[rank] <= 4


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.int32, torch.complex64], ids=str)
def test_two_ranks_average_a_small_bucket_in_one_round_with_the_rings_result(dtype):
    generator = torch.Generator().manual_seed(0)
    trees = [(1000 * torch.randn(1001, generator=generator)).to(dtype) for _ in range(2)]
    run, ring = pc.simulate(pc.average(), trees), pc.simulate(pc.ring_reduce(), trees)
    torch.testing.assert_close(run.trees, ring.trees, rtol=0, atol=0)
    assert (run.bytes, run.rounds) == (ring.bytes, [1, 1])


@on_ranks(2)
def test_each_result_has_its_own_storage(rank, n):
    results = pc.average()([torch.full((size,), float(rank)) for size in (2, 3, 1000)])
    assert [result.untyped_storage().nbytes() for result in results] == [8, 12, 4000]
    assert results[1].tolist() == [0.5] * 3
