"""Ratios and tables of the benchmark harness."""

from __future__ import annotations

from benchmarks.harness.figures import ratio, table


def test_a_ratio_is_the_median_of_quotients_not_the_quotient_of_medians():
    got = ratio([1.0, 4.0, 30.0], [1.0, 2.0, 40.0])
    assert (got.median, got.low, got.high) == (1.0, 0.75, 2.0)
    quartiles = ratio([1.0, 2.0, 3.0, 4.0, 5.0], [1.0] * 5)
    assert (quartiles.low, quartiles.median, quartiles.high) == (2.0, 3.0, 4.0)


def test_a_table_aligns_text_left_and_numbers_right():
    assert table(("a", "bb"), [("x", "1"), ("yyy", "22")]) == "| a   | bb |\n| :-- | -: |\n| x   |  1 |\n| yyy | 22 |"
