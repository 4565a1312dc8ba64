"""Tests that compressed training on the digits dataset needs error feedback to match uncompressed accuracy.

The tolerance is one percentage point, or 3.57 of the 357 test images. With these seeds, uncompressed training and all
runs with error feedback classify 345 images correctly, and topk(1 %) without error feedback classifies 308. Sign
compression is covered by tests/transforms/test_error_feedback.py.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable

import compressed_digits
import pytest
from compressed_digits import PIPELINES, Digits, Simulated, Training, train

from tests.examples.standalone import run_copy

STEPS = 200
ONE_POINT = 0.01
LOSING_MUCH = ["topk(1 %)", "low_rank(2)"]  # the error of int8 and int4 is too small to affect accuracy


@pytest.fixture(scope="module")
def trained() -> Callable[[str], Training]:
    """Return a function that trains with the named pipeline, once for all tests."""
    digits = Digits.load()
    return functools.cache(lambda name: train(PIPELINES[name], digits, STEPS, Simulated))


def test_dense_training_exceeds_95_percent_accuracy(trained: Callable[[str], Training]):
    assert trained("dense").accuracy > 0.95


@pytest.mark.parametrize("name", LOSING_MUCH)
def test_compression_with_error_feedback_is_as_accurate_as_dense(trained: Callable[[str], Training], name: str):
    assert trained(f"{name} + EF").accuracy >= trained("dense").accuracy - ONE_POINT
    assert trained(f"{name} + EF").curve[-1] <= 1.1 * trained("dense").curve[-1]


def test_topk_without_error_feedback_fails_visibly(trained: Callable[[str], Training]):
    assert trained("topk(1 %)").accuracy < trained("dense").accuracy - 5 * ONE_POINT
    assert trained("topk(1 %)").curve[-1] > 5 * trained("dense").curve[-1]


@pytest.mark.parametrize(
    ("name", "share"), [("int8", 0.27), ("int4", 0.15), ("sign", 0.042), ("topk(1 %)", 0.02), ("low_rank(2)", 0.11)]
)
def test_each_codec_sends_at_most_its_expected_fraction_of_dense_bytes(name: str, share: float):
    """Check that a compressed step sends at most the fraction `share` of the bytes of an uncompressed step.

    The limits allow for the overhead of quantization scales, which is high for this model's small tensors.
    """
    sent, dense = (train(PIPELINES[each], Digits.load(), 1, Simulated) for each in (f"{name} + EF", "dense"))
    assert 0 < sent.bytes_per_step <= share * dense.bytes_per_step


def test_gloo_and_simulated_runs_print_the_same_results_table():
    options = ("--steps", "12", "--only", "sign + EF", "low_rank(2) + EF")
    one, four = (run_copy("compressed_digits.py", *options, *more, n=n) for n, more in ((1, ()), (4, ("--gloo",))))
    assert "12 steps of 96 images on 4 simulated ranks" in one
    assert "12 steps of 96 images on 4 processes over gloo" in four
    assert one.splitlines()[1:] == four.splitlines()[1:]
    assert len(one.splitlines()) == 6


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (("--steps", "0"), "--steps: at least 1"),
        (("--output", "/nowhere/curves.png"), "--output: no folder /nowhere"),
        (("--output", "curves.png", "--only", "sign"), "--output: needs all trainings"),
    ],
)
def test_invalid_options_exit_before_training(options, reason, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["compressed_digits.py", *options])
    with pytest.raises(SystemExit, match="2"):
        compressed_digits.main()
    assert reason in capsys.readouterr().err
