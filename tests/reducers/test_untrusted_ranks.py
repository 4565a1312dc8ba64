"""Ranks that cannot be trusted: what 2 of 8 ranks do to a training, by reducer, and what is refused."""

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
    """After 100 steps on digits, dealt out anew for each; the ranks `WRONG` send `harm` times their gradient."""
    digits, params = Digits.load(), initial_params()
    images, labels = digits.train
    random = torch.Generator().manual_seed(0)
    for _ in range(100):
        hands = torch.randperm(len(images), generator=random).chunk(RANKS)
        trees = [gradient(params, images[hand], labels[hand]) for hand in hands]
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
def test_two_of_eight_ranks_cost_a_point_at_most(reducer: pc.Pipeline, harm: float, sound: float):
    assert accuracy(reducer, harm) >= sound - ONE_POINT


def test_a_mean_collapses(sound: float):
    assert sound > 0.95
    assert accuracy(pc.all_gather_avg(), -4.0) < 0.2


def ranks(*values: float) -> list[Tensor]:
    return [torch.tensor([value]) for value in values]


@pytest.mark.parametrize(
    ("run", "says"),
    [
        (lambda: pc.trimmed_mean(0), r"trimmed_mean\(f\): expected a whole number from 1"),
        (
            lambda: pc.simulate(pc.trimmed_mean(2), ranks(1, 2, 3, 4)),
            "leaves out 4 ranks at every number, and there are 4",
        ),
        (lambda: pc.capped_avg(times=0.0), r"capped_avg\(times\): expected a positive number"),
        (lambda: pc.simulate(pc.median_avg(), ranks(1, 2, 3), weights=[1, 1, 2]), "weight"),
        (lambda: pc.chain(pc.error_feedback(), pc.compress("int8"), pc.median_avg()), "takes no mean of all ranks"),
    ],
)
def test_what_cannot_work_is_refused(run, says):
    with pytest.raises((ValueError, pc.PipelineError), match=says):
        run()


def test_a_cap_takes_sparse_packets_and_feeds_back_what_a_codec_dropped():
    """Ranks of one length: nothing is capped, so n times the results and what is owed are all that was put in."""
    sync = pc.chain(pc.error_feedback(), pc.compress(pc.codecs.topk(0.25)), pc.capped_avg(times=100.0))
    given = [torch.arange(8.0) + rank for rank in range(3)]
    run = pc.simulate(sync, given)
    owed = sum(state["error_feedback"]["residual"]["<tensor>"] for state in run.states)
    assert torch.allclose(3 * run.trees[0] + owed, sum(given))
