"""Ratios, slopes and number formats of the benchmark harness."""

from __future__ import annotations

import math
import random

import pytest

from benchmarks.harness.figures import in_unit, ratio, table
from benchmarks.harness.trend import growth, slope


def test_a_ratio_is_the_median_of_quotients_not_the_quotient_of_medians():
    got = ratio([1.0, 4.0, 30.0], [1.0, 2.0, 40.0])
    assert (got.median, got.low, got.high) == (1.0, 0.75, 2.0)
    quartiles = ratio([1.0, 2.0, 3.0, 4.0, 5.0], [1.0] * 5)
    assert (quartiles.low, quartiles.median, quartiles.high) == (2.0, 3.0, 4.0)


def test_numbers_have_three_digits_and_a_unit():
    shown = [in_unit(x, "s") for x in (1234.0, 1.6512, 0.0214, 0.00000521)]
    assert shown == ["1234 s", "1.65 s", "21.4 ms", "5.21 us"]
    assert [in_unit(x, "B") for x in (4096, 2**20, 25e6, 1500)] == ["4 KiB", "1 MiB", "25.0 MB", "1.5 KB"]
    assert table(("a", "bb"), [("x", "1"), ("yyy", "22")]) == "| a   | bb |\n| :-- | -: |\n| x   |  1 |\n| yyy | 22 |"


def test_confidence_interval_of_memory_growth_contains_the_true_slope():
    noise = random.Random(0)
    seconds = [float(t) for t in range(1800)]
    flat = slope(seconds, [2e8 + noise.gauss(0, 1e6) for _ in seconds])
    assert flat["low"] < 0 < flat["high"]
    leak = slope(seconds, [2e8 + 1e4 * t + noise.gauss(0, 1e6) for t in seconds])  # 36 MB an hour
    assert leak["low"] < 36 < leak["high"]
    assert leak["low"] > 30
    warm = slope(seconds, [min(2e8, 1e8 + 1e6 * t) for t in seconds])  # growth in the first third is ignored
    assert warm["mb_per_hour"] == pytest.approx(0, abs=1e-6)
    assert math.isnan(slope([0.0], [1.0])["mb_per_hour"])


def test_growth_reports_the_rank_with_the_largest_increase():
    assert growth([[5.0] * 100, [3.0] * 50 + [9.0] * 50]) == {"first": 3.0, "last": 9.0}
