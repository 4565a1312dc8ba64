"""Tests that a diverging worker is excluded from the mean and reset, but a fast, slow or new worker is not."""

from __future__ import annotations

import pytest

import ptcollect as pc
from ptcollect.elastic.outliers import Report, is_outlier, is_typical
from tests.elastic.cluster import list_events, make_layer


def make_reports(*rows):
    """Build one worker's `Report` for outlier detection from each tuple in `rows`.

    A tuple is ``(update_norm, steps)`` or ``(update_norm, steps, baseline_norm, baseline_steps)``.
    """
    return [Report(0, 0, 10.0, *row) for row in rows]


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        pytest.param([(1, 9), (2, 9), (21, 9)], [2], id="one of three"),
        pytest.param([(1, 9), (float("inf"), 9)], [1], id="one of two"),
        pytest.param([(1, 9), (1, 9), (1e6, 9), (1e9, 9)], [2, 3], id="two of four"),
        pytest.param([(1e9, 9, 1, 9)], [], id="alone"),
        pytest.param([(1, 1), (1, 1), (500, 500)], [], id="fast"),
        pytest.param([(1, 500), (1, 500), (1, 1)], [], id="slow"),
        pytest.param([(0, 0), (0, 0), (5, 9)], [], id="peers have just joined"),
        pytest.param([(1e-4, 9), (1e-4, 9), (1, 9, 1, 9)], [], id="peers warm up"),
        pytest.param([(90, 9, 1, 9)] * 3, [], id="all raise their rate"),
    ],
)
def test_only_workers_with_diverging_update_norms_are_outliers(rows, expected):
    assert [i for i in range(len(rows)) if is_outlier(make_reports(*rows), i)] == expected


def test_a_gradually_diverging_update_norm_is_excluded_from_the_baseline():
    assert [is_typical(make_reports((1, 9), (norm, 9)), 1) for norm in (0, 1.5, 5)] == [False, True, False]


@pytest.mark.parametrize("offload", [False, True])
def test_an_outlier_is_left_out_logged_and_reset(cluster, offload):
    healthy, _, diverging = (cluster.add(make_layer(), offload=offload) for _ in range(3))
    assert cluster.train_round(1.0, 2.0, 1e30) == pytest.approx([1.5] * 3)
    for member in (healthy, diverging):
        (event,) = list_events(member, "left out")
        assert (event["member"], event["reset"]) == (diverging.crew.name, member is diverging)
    assert (diverging.events[-1]["weight"], diverging.events[-1]["dropped"]) == (0, 1)
    assert cluster.train_round(1.0, 2.0, 3.0) == pytest.approx([3.5] * 3)


@pytest.mark.parametrize(
    ("reducer", "of_two", "of_three"), [(pc.median_avg(), 2, 4), (pc.trimmed_mean(1), 2, 4), (pc.capped_avg(), 1, 3)]
)
def test_robust_reducers_work_with_two_and_three_workers(cluster, reducer, of_two, of_three):
    pipeline = pc.chain(pc.diloco(1, outer=pc.sgd(1.0)), pc.bucketize(), reducer)
    for _ in range(2):
        cluster.add(make_layer(), pipeline)
    assert cluster.train_round(1.0, 3.0) == pytest.approx([of_two] * 2)
    cluster.add(make_layer(), pipeline, outlier_factor=None)
    assert cluster.train_round(1.0, 4.0, 1e6) == pytest.approx([of_two + of_three] * 3)
