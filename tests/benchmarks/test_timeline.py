"""Tests how the benchmarks derive step times, traffic and memory from a trace of GPU events.

The traces are small enough for the expected values to be calculated directly.
"""

import pytest

from benchmarks.cluster.device_counts import count_parameters, count_step
from benchmarks.cluster.journal import Entry
from benchmarks.cluster.recorded_training import Case
from benchmarks.cluster.timeline import Machine, predict_on_hosts, predict_step, sum_host_seconds

MACHINE = Machine(node_size=2, flops=2, memory=1, within=10, uplink=1, hop=0)
STEP, END = (0, "step"), (0, "backward_returned")
ALL_REDUCE = (0, "collective", "all_reduce", 3, 4, 2, "world", 1)  # 3 s on the uplink between two nodes


def make_journal(*entries):
    return [Entry(0, stream, kind, tuple(details)) for stream, kind, *details in entries]


@pytest.mark.parametrize(
    ("entries", "seconds"),
    [
        ([(0, "compute", 1), ALL_REDUCE, (0, "compute", 2)], 1 + 3),
        ([(0, "compute", 1), ALL_REDUCE, (0, "wait_work", 1), (0, "compute", 2)], 1 + 3 + 2),
        ([(1, "kernel", "encode", 4), (0, "compute", 1), ALL_REDUCE], 2 + 3),
        ([(1, "kernel", "encode", 4), (1, "record", 1, 7), (0, "wait", 0, 7), ALL_REDUCE], 4 + 3),
        ([(1, "kernel", "encode", 4), (0, "sync", 1), ALL_REDUCE], 4 + 3),
    ],
    ids=["overlap", "wait for a collective", "shared device", "event", "host wait"],
)
def test_predicted_step_time_accounts_for_overlap_and_stream_waits(entries, seconds):
    assert predict_step(make_journal(STEP, *entries, END), MACHINE, tokens=1) == pytest.approx(seconds, abs=1e-3)


@pytest.mark.parametrize(
    ("pattern", "ranks", "seconds"),
    [("all_gather", 4, 6), ("reduce_scatter", 8, 7), ("all_reduce", 8, 2 * 7), ("all_reduce", 4, 8)],
)
def test_collective_time_follows_the_ring_formula_or_a_tree_on_two_nodes(pattern, ranks, seconds):
    journal = make_journal(STEP, (0, "collective", pattern, 8, ranks, 2, "world", 1), END)
    assert predict_step(journal, MACHINE, tokens=1) == pytest.approx(seconds, abs=1e-3)


def test_a_collective_waits_for_the_start_of_the_previous_one_but_not_for_its_end():
    within_node = (1, "collective", "all_reduce", 20, 2, 2, "node", 2)  # from 4 s to 6 s
    journal = make_journal(STEP, (1, "kernel", "encode", 4), within_node, ALL_REDUCE, END)
    assert predict_step(journal, MACHINE, tokens=1) == pytest.approx(4 + 3, abs=1e-3)


def test_host_time_is_the_price_of_the_calls_plus_an_overhead_per_launch():
    kernels = [Entry(seconds * 10**9, 0, "kernel", ("triton::encode", 0)) for seconds in (2, 2, 3)]
    journal = [*make_journal(STEP), *kernels]
    assert predict_step(journal, MACHINE, tokens=1) == pytest.approx(3 * 2e-6)
    assert predict_step(journal, MACHINE, tokens=1, counts_host=True) == pytest.approx(3 + 3 * 10e-6 + 2e-6)
    assert sum_host_seconds(journal) == pytest.approx(3 + 3 * 10e-6)


def test_the_hosts_differ_in_the_price_of_a_call_but_not_of_a_launch():
    journal = [*make_journal(STEP), Entry(1000 * 1500, 0, "kernel", ("triton::encode", 0))]
    expected = {"fast": 1000 * 0.75e-6 + 10e-6 + 2e-6, "slow": 1000 * 1.5e-6 + 10e-6 + 2e-6}
    assert predict_on_hosts(journal, MACHINE, tokens=1) == pytest.approx(expected)


def test_traffic_and_peak_memory_are_counted_only_for_the_last_step_of_a_trace():
    size = 4 * count_parameters("gpt2")
    bucket = (0, "collective", "all_reduce", size // 4, 16, 8, "world", 1)
    first_step = [STEP, (0, "allocate", 1, size), (0, "allocate", 2, 5 * size), (0, "free", 2), bucket]
    last_step = [STEP, (1, "allocate", 3, 2 * size), bucket, bucket, bucket, (0, "compute", 1), (0, "free", 3), bucket]
    counts = count_step(make_journal(*first_step, *last_step), Case("gpt2", "ddp", "stock", nodes=2))
    assert (counts.rest, counts.peak, counts.uplink, counts.late_share) == (1, 3, 1, 0.25)
