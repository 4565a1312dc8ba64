"""Test the robust reducers: training accuracy with 2 Byzantine ranks out of 8, and invalid configurations."""

from __future__ import annotations

import math

import pytest
import torch
from compressed_digits import Digits, gradient, initial_params, scores
from torch import Tensor

import ptcollect as pc

RANKS, WRONG = 8, (2, 5)
ONE_POINT = 0.01


def accuracy(reducer: pc.Pipeline, harm: float = 1.0) -> float:
    """Return the test accuracy after 100 steps in which the ranks in `WRONG` multiply their gradients by `harm`.

    The digits dataset is reshuffled among the ranks at every step.
    """
    digits, params = Digits.load(), initial_params()
    images, labels = digits.train
    random = torch.Generator().manual_seed(0)
    for _ in range(100):
        batches = torch.randperm(len(images), generator=random).chunk(RANKS)
        trees = [gradient(params, images[batch], labels[batch]) for batch in batches]
        for rank in WRONG:
            trees[rank] = {name: harm * leaf for name, leaf in trees[rank].items()}
        mean = pc.simulate(pc.chain(pc.bucketize(), reducer), trees, check="off").trees[0]
        params = {name: param - mean[name] for name, param in params.items()}
    tests, answers = digits.test
    return float((scores(params, tests).argmax(1) == answers).float().mean())


@pytest.fixture(scope="module")
def sound() -> float:
    return accuracy(pc.all_gather_avg())


@pytest.mark.parametrize(
    ("reducer", "harm"),
    [(pc.median_avg(), -4.0), (pc.trimmed_mean(2), math.nan), (pc.capped_avg(), -4.0)],
)
def test_robust_reducers_lose_at_most_one_accuracy_point_to_two_byzantine_ranks(
    reducer: pc.Pipeline, harm: float, sound: float
):
    assert accuracy(reducer, harm) >= sound - ONE_POINT


def test_plain_averaging_fails_to_train_with_byzantine_ranks(sound: float):
    assert sound > 0.95
    assert accuracy(pc.all_gather_avg(), -4.0) < 0.2


def ranks(*values: float) -> list[Tensor]:
    return [torch.tensor([value]) for value in values]


@pytest.mark.parametrize(
    ("run", "says"),
    [
        (lambda: pc.trimmed_mean(0), r"trimmed_mean\(f\): expected an integer >= 1"),
        (
            lambda: pc.simulate(pc.trimmed_mean(2), ranks(1, 2, 3, 4)),
            "needs more than 4 ranks, got 4",
        ),
        (lambda: pc.capped_avg(times=0.0), r"capped_avg\(times\): expected a positive number"),
        (lambda: pc.simulate(pc.median_avg(), ranks(1, 2, 3), weights=[1, 1, 2]), "weight"),
        (lambda: pc.chain(pc.error_feedback(), pc.compress("int8"), pc.median_avg()), "not return a global mean"),
    ],
)
def test_invalid_robust_reducer_configurations_raise(run, says):
    with pytest.raises((ValueError, pc.PipelineError), match=says):
        run()


def test_capped_avg_with_topk_and_error_feedback_conserves_gradients():
    """Check that the world size times the result, plus all residuals, equals the sum of the input gradients.

    The ranks' gradients have similar norms, so `capped_avg` clips none of them.
    """
    sync = pc.chain(pc.error_feedback(), pc.compress(pc.codecs.topk(0.25)), pc.capped_avg(times=100.0))
    given = [torch.arange(8.0) + rank for rank in range(3)]
    run = pc.simulate(sync, given)
    residual_sum = sum(state["error_feedback"]["residual"]["<tensor>"] for state in run.states)
    assert torch.allclose(3 * run.trees[0] + residual_sum, sum(given))
