"""Bias and variance of stochastic codecs, against their closed forms."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.codecs.payloads import C
from tests.support.codec_table import round_trip

SAMPLES = 8_000
POINTS = torch.tensor([1.0, -0.95, 0.9, 0.61, -0.43, 0.25, -0.1, 0.033, 0.004, -0.0007, 0.0, 0.5])


def draw_samples(codec: pc.Codec) -> Tensor:
    """Encode and decode the test vector `POINTS` with `codec` `SAMPLES` times, and return one result per row.

    Each copy of the vector is a separate quantization block, so the samples are independent.
    """
    return round_trip(codec, POINTS.repeat(SAMPLES)).double().view(SAMPLES, -1)


def compute_z_scores(drawn: Tensor, variance: Tensor) -> tuple[float, float]:
    """Return the largest z-scores of the sample's bias and of its mean squared error, given the expected `variance`."""
    error = drawn - POINTS.double()
    slack = 1e-6  # of the scale in float32
    mean = (error.mean(0).abs() - slack).clamp(min=0) / (variance / SAMPLES).sqrt().clamp(min=1e-12)
    square = error**2
    spread = (square.std(0) / SAMPLES**0.5).clamp(min=1e-9)
    return float(mean.max()), float(((square.mean(0) - variance).abs() - slack).clamp(min=0).div(spread).max())


def qsgd_variance(levels: int) -> Tensor:
    s = float(POINTS.abs().max())
    p = (levels * POINTS.double().abs() / s) % 1
    return (s / levels) ** 2 * p * (1 - p)


def ternary_variance() -> Tensor:
    size = POINTS.double().abs()
    return size.max() * size - size**2


UNBIASED = {
    "int8": (C.int8(12, stochastic=True), qsgd_variance(127)),
    "int4": (C.int4(12, stochastic=True), qsgd_variance(7)),
    "ternary": (C.ternary(12, stochastic=True), ternary_variance()),
}


@pytest.mark.parametrize("name", UNBIASED)
def test_stochastic_rounding_is_unbiased_with_the_variance_of_its_formula(name):
    codec, variance = UNBIASED[name]
    drawn = draw_samples(codec)
    off_mean, off_variance = compute_z_scores(drawn, variance)
    assert off_mean <= 5
    assert off_variance <= 5
    # QSGD, lemma 3.1, whole vectors: E |C(x) - x|^2 is the sum of the variances.
    whole = ((drawn - POINTS.double()) ** 2).sum(1)
    assert abs(float(whole.mean() - variance.sum())) <= 5 * float(whole.std()) / SAMPLES**0.5 + 1e-6


@pytest.mark.parametrize("name", UNBIASED)
def test_unbiasedness_check_detects_bias_and_wrong_variance(name):
    codec, variance = UNBIASED[name]
    assert (
        compute_z_scores(draw_samples(replace(codec, stochastic=False)), variance)[0] > 50
    )  # rounding to nearest is biased
    assert compute_z_scores(draw_samples(codec), variance * 1.2)[1] > 5  # another variance is noticed
    assert compute_z_scores(draw_samples(codec) * 1.02, variance)[0] > 5  # and another scale


def test_randk_unbiased_has_the_variance_of_its_formula():
    d, k, N = 12, 3, 4000
    codec = C.randk(k / d, unbiased=True)
    drawn = torch.stack([round_trip(codec, POINTS, C.Key(i, "w", 0, 0)).double() for i in range(N)])
    x = POINTS.double()
    variance = (d / k - 1) * x**2
    deviation = (variance / N).sqrt() + 1e-12
    assert ((drawn.mean(0) - x).abs() / deviation).max() <= 5
    square = (drawn - x) ** 2
    assert ((square.mean(0) - variance).abs() <= 5 * square.std(0) / N**0.5 + 1e-9).all()
