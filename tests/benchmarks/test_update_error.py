"""The benchmark `update_error`, and its recorded results."""

import pytest
import torch

import ptcollect as pc
from benchmarks.convergence import update_error
from benchmarks.convergence.sampled_gradients import BATCHES, MODELS
from benchmarks.harness.hooks import read_results


def test_weighted_block_samples_reproduce_the_error_of_the_whole_model(monkeypatch):
    monkeypatch.setattr(update_error, "RANKS", 2)
    monkeypatch.setattr(update_error, "STEPS", 4)
    monkeypatch.setattr(update_error, "WARMUP", 2)
    plain, outliers = torch.randn(2, BATCHES, 512, generator=torch.Generator().manual_seed(0))
    outliers[:, 0] *= 300
    sample = {"blocks": {"plain": plain, "outliers": outliers}, "weights": {"plain": 2.0, "outliers": 1.0}}
    steps = update_error.draw_steps({"model": torch.cat([plain, plain, outliers], dim=1)}, seed=0)
    expected = pc.testing.measure_update_error("sqrt8", steps, torch.optim.AdamW, warmup=2)["model"]
    result = update_error.measure_adamw({"title": "sqrt8"}, sample, seed=0)["title"]
    assert result == pytest.approx({"bits": 8.125, "error": expected}, rel=1e-3)


@pytest.mark.parametrize(("name", "limit"), [("sqrt8", 0.03), ("sqrt4", 0.18)])
def test_recorded_adamw_update_errors_of_sqrt8_and_sqrt4_are_within_their_limits(name, limit):
    results = read_results("update_error")
    assert max(results[model]["adamw"][f'`"{name}"`']["error"] for model in MODELS) <= limit


def test_bias_is_the_error_that_does_not_average_out_even_if_the_gradients_do():
    # bfloat16 rounds 257 to 256 and 259 to 260, and holds -255 exactly.
    def measure(*firsts):
        steps = [[torch.tensor([first]), torch.tensor([-255.0])] for first in firsts]
        return update_error.measure_bias('chain(compress("bf16"), all_gather_avg())', steps)

    assert measure(257.0, 257.0) == pytest.approx(0.5)
    assert measure(257.0, 259.0) == 0


def test_a_row_without_results_names_the_command_that_measures_it():
    with pytest.raises(ValueError, match=r"update_error.json has no result for new; run .* update_error --save"):
        update_error.format_adamw_table(read_results("update_error"), {"new": "int8(7)"})
