"""The benchmark `further_steps` interpolates between evaluations, and never extrapolates."""

import pytest

from benchmarks.convergence.further_steps import find_crossing, format_further_steps

CURVE = [(10, 5.0), (20, 4.0), (30, 2.0)]


def test_step_that_reaches_the_target_loss_is_interpolated_between_evaluations():
    assert [find_crossing(CURVE, target) for target in (4.5, 4.0, 3.5)] == [15, 20, 22.5]


def test_a_target_before_the_curve_raises():
    with pytest.raises(ValueError, match="does not cross"):
        find_crossing(CURVE, 6.0)


def test_a_run_that_never_reaches_the_target_is_reported_and_not_left_out_of_a_mean():
    counts = [606, 618, find_crossing(CURVE, 1.0)]
    results = {f"AdamW, seed {seed}": {"steps": {"sqrt4": count}} for seed, count in enumerate(counts)}
    assert format_further_steps(results, "AdamW", "sqrt4") == "over +50 % (1 of 3)"
    del results["AdamW, seed 2"]
    assert format_further_steps(results, "AdamW", "sqrt4") == "+2.0 ± 1.0 % (2)"
