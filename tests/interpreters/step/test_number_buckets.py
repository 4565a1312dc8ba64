"""Test that a pytree's Python scalars are sent in one bucket, and that this bucketing does not change the results."""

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
