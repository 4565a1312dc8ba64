"""The benchmark `different_classes`, and the advice that rests on its recorded results."""

from statistics import mean

import pytest
import torch

from benchmarks.convergence import different_classes
from benchmarks.convergence.different_classes import DigitsTask, list_gaps, train
from benchmarks.harness.hooks import read_results
from tests.support.pages import DOCS


@pytest.fixture
def _random_features(monkeypatch):
    features = torch.randn(500, 40, generator=torch.Generator().manual_seed(0))
    monkeypatch.setattr(different_classes, "load_features", lambda: (features, torch.arange(500) % 10))


@pytest.mark.usefixtures("_random_features")
@pytest.mark.parametrize("shuffled", [False, True])
def test_a_rank_holds_one_class_unless_the_images_are_shuffled_and_none_is_held_out(shuffled):
    task = DigitsTask(0, shuffled=shuffled)
    assert all((len(task.labels[rows].unique()) > 1) == shuffled for rows in task.rows_by_rank)
    assert sorted(torch.cat([*task.rows_by_rank, task.held_out]).tolist()) == list(range(500))


@pytest.mark.usefixtures("_random_features")
def test_tasks_that_share_a_simulation_end_as_they_do_alone():
    tasks, alone = [DigitsTask(seed, shuffled=False) for seed in range(2)], DigitsTask(1, shuffled=False)
    for each in (tasks, [alone]):
        train(each, "dense", steps=3)
    torch.testing.assert_close(tasks[1].model.weight, alone.model.weight)


def test_all_pipelines_end_at_the_dense_loss():
    results = read_results("different_classes")
    gaps = {name: list_gaps(results, "A class per rank", title) for title, name in different_classes.PIPELINES.items()}
    assert abs(mean(gaps.pop("sqrt4"))) <= 0.003  # its noise alone moves a seed by that much
    assert abs(mean(gaps["sqrt8"])) <= 0.001
    assert all(abs(gap) <= 0.003 for each in gaps.values() for gap in each)
    assert different_classes.SQRT4_WITH_FEEDBACK in (DOCS / "compression.md").read_text(encoding="utf-8")
