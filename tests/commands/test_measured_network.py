"""Tests how the `bench` command measures the bandwidth of collectives, and how the `plan` command uses the results."""

import itertools
import json
import os
from unittest import mock

import pytest

from ptcollect.commands.plan import plan
from ptcollect.commands.plan_network import format_plan_command
from ptcollect.measure import collectives
from tests.commands.test_input import invoke
from tests.support.ranks import on_ranks

LEVELS = {  # by the node of each rank
    "0000": {"inside": [[0, 1, 2, 3]]},
    "0011": {"inside": [[0, 1], [2, 3]], "between": [[0, 2], [1, 3]]},
    "0123": {"between": [[0, 1, 2, 3]]},
    "0001": {"between": [[0, 1, 2, 3]]},
}


@on_ranks(4)
def test_ranks_are_grouped_into_intra_node_and_inter_node_levels(rank, n):
    for nodes, levels in LEVELS.items():
        with mock.patch.dict(os.environ, GROUP_RANK=nodes[rank]):
            assert collectives.find_levels() == levels


@on_ranks(4)
def test_bus_bandwidth_is_timed_on_the_slowest_rank_and_with_less_data_on_slow_links(rank, n):
    def measure(groups, seconds):
        clock = itertools.count(step=seconds if rank == 3 else 0.001)
        with mock.patch.multiple(collectives, HOST_BUCKET=8192, read_clock=lambda _: next(clock)):
            return collectives.measure_collectives(groups, 1, lambda turns, _: turns)

    assert measure([[0, 1, 2, 3]], 1 / 8) == collectives.BusRates(8192, 8 * 12288, 8 * 6144, 8 * 6144)
    assert measure([[0, 2], [1, 3]], 2.0) == collectives.BusRates(64, 32, 16, 16)


def make_results(nodes, all_to_all=1e9):
    """Return fake `bench` results with 24 Gbit/s between each pair of ranks and 8 Gbit/s per rank in an all-reduce."""
    rates = {"bytes": 1 << 27, "all_reduce": 1e9, "all_to_all": all_to_all, "all_gather": 1e9}
    link = {"bandwidth": [[3e9] * 4] * 4, "latency": [[15e-6] * 4] * 4, "message_overhead": 5e-6}
    levels = {"levels": LEVELS[nodes], "collectives": dict.fromkeys(LEVELS[nodes], rates)}
    return {"ptcollect": "", "device": "cuda", "world_size": 4, **link, **levels}


@pytest.fixture
def plan_from_file(tmp_path):
    def run(results, options=""):
        (tmp_path / "measured.json").write_text(json.dumps(results))
        job = f"--backend nccl --world 4 --params 500k --compute 1s --pipelines dense {options}"
        return invoke(plan, *job.split(), "--link", tmp_path / "measured.json").output

    return run


@pytest.mark.parametrize(
    ("nodes", "network"),
    [
        ("0000", "One node: 8 Gbit/s"),
        ("0011", "Between nodes: 16 Gbit/s, 20 µs round trip\nWithin each node of 2: 8 Gbit/s"),
        ("0123", ": 8 Gbit/s"),
    ],
)
def test_plan_gets_the_measured_collective_rate_from_the_suggested_command_or_the_file(plan_from_file, nodes, network):
    results = make_results(nodes)
    options = format_plan_command(results, 500_000).removeprefix("python -m ptcollect plan").split()
    for output in (invoke(plan, *options, "--pipelines", "dense").output, plan_from_file(results)):
        assert "on 4 GPUs" in output
        assert f"{network}, 20 µs round trip\n\n" in output


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--world 2", "One node: 8 Gbit/s"),
        ("--world 8", "bench measured only one node"),
        ("--world 8 --bandwidth 5gbit", "Between nodes: 5 Gbit/s, 1 ms round trip\nWithin each node of 4: 8 Gbit/s"),
        ("--ranks-per-node 2", "Between nodes: 8 Gbit/s"),
        ("--inside-bandwidth 5gbit", "8 Gbit/s, 20 µs round trip\nNot used: --inside-bandwidth."),
    ],
)
def test_plan_applies_a_single_node_measurement_to_other_cluster_layouts(plan_from_file, options, expected):
    assert expected in plan_from_file(make_results("0000"), options)


def test_a_slow_all_to_all_is_reported(plan_from_file):
    assert "reach 20% of the all-reduce's rate" in plan_from_file(make_results("0000", all_to_all=1e9 / 9))


def test_pairwise_bandwidth_is_used_when_no_collectives_were_measured(plan_from_file):
    results = make_results("0011") | {"collectives": {}}
    assert "--bandwidth 3000MB/s" in format_plan_command(results, None)
    del results["collectives"], results["levels"]  # as earlier releases wrote it
    assert "Network: as measured in" in plan_from_file(results)


def test_incomplete_results_are_a_usage_error(plan_from_file):
    assert "expected the results of bench --json" in plan_from_file(make_results("0000") | {"levels": None})
