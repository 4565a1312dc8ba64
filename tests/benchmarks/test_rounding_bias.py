"""The bounds on the results of `python -m benchmarks rounding_bias`."""

import pytest

from benchmarks.convergence.rounding_bias import fit_beside_large_input, fit_beside_large_output, fit_different_classes


@pytest.mark.parametrize("name", ["sqrt5", "sqrt4"])
def test_narrow_codes_reach_the_dense_loss_if_each_rank_holds_another_class(name):
    assert fit_different_classes(name) - fit_different_classes(None) < 0.003


@pytest.mark.parametrize("name", ["sqrt5", "sqrt4"])
def test_narrow_codes_learn_small_outputs_beside_one_with_30000_times_their_weight(name):
    assert fit_beside_large_output(name) < 0.003


@pytest.mark.parametrize(
    ("name", "ratio", "factor"), [("sqrt8", 15_000.0, 1.5), ("sqrt5", 10_000.0, 1.5), ("sqrt4", 10_000.0, 2.5)]
)
def test_small_input_columns_are_learned_beside_a_large_one(name, ratio, factor):
    assert fit_beside_large_input(name, ratio) < factor * fit_beside_large_input(None, ratio)
