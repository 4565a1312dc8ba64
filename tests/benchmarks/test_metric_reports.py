"""The arithmetic with which the benchmarks of the metrics judge their samples."""

import pytest

from benchmarks.cluster.finetune_readme import read_programs
from benchmarks.metrics import added_time, node_bytes
from benchmarks.metrics.logged_run import list_increments


def test_the_measured_chain_is_that_of_the_readme():
    assert node_bytes.README_CHAIN in read_programs()["loop"].setup.replace("pc.", "")


def test_bytes_are_summed_within_a_node_and_the_worse_node_counts():
    common = {"kernel": 100, "bytes": 200, "compression_ratio": 4}
    ranks = [{**common, "bytes_between_nodes": sent} for sent in (0, 100, 40, 40)]
    _, (bound,) = node_bytes.report_cases({"case": ranks})
    assert bound.value == pytest.approx(0.2)
    assert not bound.is_met


def test_the_error_of_a_wait_is_a_share_of_the_step_on_the_worst_rank():
    ranks = [[{"step": 2, "added": 1, "seconds_exposed": wait, "seconds_waited": 1}] for wait in (1.1, 0.5)]
    _, (bound,) = added_time.report_cases({"case": ranks})
    assert bound.value == pytest.approx(0.25)
    assert not bound.is_met


def test_increments_leave_out_the_warm_up_steps():
    assert list_increments([10, 30, 33, 37]) == [3, 4]
