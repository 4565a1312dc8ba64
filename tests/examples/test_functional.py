"""Tests the examples that differentiate through a pipeline and that simulate gossip on virtual ranks."""

import re

import learned_weights
import pytest
import torch
import virtual_gossip

from tests.examples.standalone import run_copy


@pytest.fixture
def run_main(monkeypatch, capsys):
    def run(module, *options):
        monkeypatch.setattr("sys.argv", [module.__name__, *map(str, options)])
        monkeypatch.delenv("RANK", raising=False)
        monkeypatch.delenv("WORLD_SIZE", raising=False)
        with torch.random.fork_rng():
            module.main()
        return read_numbers(capsys.readouterr().out)

    return run


def read_numbers(text):
    return [float(number) for number in re.findall(r"\d+\.\d+", text)]


def test_the_learned_averaging_weight_of_a_corrupted_rank_drops_to_near_zero(run_main, tmp_path):
    *shares, equal, learned = run_main(learned_weights, "--output", tmp_path / "weights.png")
    corrupted = shares.pop(learned_weights.CORRUPTED)
    assert corrupted < 0.005 < min(shares)
    assert learned < 0.75 * equal
    assert (tmp_path / "weights.png").exists()


def test_better_connected_topologies_learn_faster(run_main):
    exact, exponential, torus, ring = run_main(virtual_gossip, "--steps", 40)
    assert exact > exponential > ring
    assert exact > torus > ring


def test_the_gossip_example_agrees_on_real_and_simulated_ranks(run_main):
    real = read_numbers(run_copy("virtual_gossip.py", "--steps", "5", n=4))
    assert len(real) == 4
    assert real == pytest.approx(run_main(virtual_gossip, "--ranks", 4, "--steps", 5), abs=0.2)
