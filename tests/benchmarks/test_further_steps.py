"""The benchmark `further_steps` interpolates between evaluations, and never extrapolates."""

import pytest

from benchmarks.convergence.further_steps import find_crossing

CURVE = [(10, 5.0), (20, 4.0), (30, 2.0)]


def test_step_that_reaches_the_target_loss_is_interpolated_between_evaluations():
    assert [find_crossing(CURVE, target) for target in (4.5, 4.0, 3.5)] == [15, 20, 22.5]


@pytest.mark.parametrize("target", [6.0, 1.0])
def test_a_target_outside_the_curve_raises(target):
    with pytest.raises(ValueError, match="does not cross"):
        find_crossing(CURVE, target)
