"""Tests that `plan` uses each bandwidth and latency option, or reports the option as unused.

A ring of four ranks sends 1.5 times the gradient. For 500,000 parameters in float32, that takes 3 s at 1 MB/s.
"""

import json
import re
from pathlib import Path

import pytest

import ptcollect as pc
from ptcollect.commands.plan import plan
from tests.commands.test_input import invoke


@pytest.fixture(autouse=True)
def link_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pc.Link(1e6).save("flat.json")
    pc.Link([[1e6] * 4] * 4).save("pairs.json")
    pc.two_level(pc.Link(1e9), pc.Link(1e6), 2).save("nodes.json")


def run_plan(options):
    """Run `plan` with `options`; return the dense pipeline's predicted seconds, and the printed output."""
    job = "--backend nccl --params 500k --world 4 --pipelines dense --json rows.json"
    result = invoke(plan, *job.split(), *options.split())
    assert result.exit_code == 0, result.output
    (dense,) = (row for row in json.loads(Path("rows.json").read_text()) if row["name"] == "dense")
    return dense["seconds"], result.output


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize(
    ("options", "latency"),
    [
        ("--inside-bandwidth 1MB/s", "10 µs"),
        ("--ranks-per-node 4 --bandwidth 1MB/s", "10 µs"),
        ("--ranks-per-node 4 --bandwidth 1MB/s --latency 70us", "70 µs"),
        ("--ranks-per-node 4 --link flat.json", "0 µs"),
    ],
)
def test_a_single_node_plan_uses_the_given_bandwidth(options, latency, backend):
    seconds, output = run_plan(f"{options} --backend {backend}")
    assert seconds == pytest.approx(3, rel=0.01)
    assert f"\nOne node: 8 Mbit/s, {latency} round trip\n" in output
    assert "Not used" not in output
    assert ("this rate is used within it" in output) == ("--inside-bandwidth" not in options)


def test_an_ambiguous_rate_for_one_node_is_an_error():
    result = invoke(plan, "--params", "500k", "--world", "4", "--inside-bandwidth", "4gb/s")
    assert result.exit_code == 2
    assert "--inside-bandwidth" in result.output


@pytest.mark.parametrize(
    ("options", "unused"),
    [
        ("--bandwidth 1gbit", "--inside-bandwidth 5MB/s --inside-latency 1s"),
        ("--latency 20us", "--inside-bandwidth 1MB/s"),
        ("--ranks-per-node 1", "--inside-latency 1s"),
        ("--ranks-per-node 4", "--latency 1s"),
        ("--ranks-per-node 4 --inside-bandwidth 1MB/s", "--bandwidth 1gbit --latency 1s --overhead 1s"),
        ("--ranks-per-node 4 --inside-bandwidth 5MB/s", "--link flat.json"),
        ("--ranks-per-node 4 --bandwidth 1MB/s --inside-latency 0s", "--latency 1s"),
        ("--link flat.json", "--bandwidth 5MB/s"),
        ("--link flat.json", "--inside-bandwidth 5MB/s"),
        ("--link pairs.json --ranks-per-node 2", "--latency 1s --inside-bandwidth 5MB/s"),
        ("--link nodes.json", "--inside-latency 1s"),
        ("--backend gloo", "--memory-bandwidth 5MB/s"),
    ],
)
def test_an_option_without_effect_is_reported_as_unused(options, unused):
    (seconds, output), (same_seconds, noted) = run_plan(options), run_plan(f"{options} {unused}")
    assert seconds == same_seconds
    assert "Not used" not in output
    assert re.findall(r"Not used: (.*?)\. ", noted) == [", ".join(unused.split()[::2])]


@pytest.mark.parametrize(
    ("options", "assumes_nvlink"),
    [
        ("--ranks-per-node 4", True),
        ("--inside-latency 5us", True),
        ("--ranks-per-node 2 --bandwidth 1gbit", True),
        ("--ranks-per-node 2 --inside-bandwidth 230GB/s", False),
        ("--ranks-per-node 2 --backend gloo", False),
    ],
)
def test_the_output_reports_when_nvlink_is_assumed(options, assumes_nvlink):
    assert ("A node has NVLink" in run_plan(options)[1]) == assumes_nvlink


@pytest.mark.parametrize(
    ("options", "defaults"),
    [
        ("--latency 1ms", "bandwidth overhead"),
        ("--ranks-per-node 2 --overhead 0s", "bandwidth latency inside-bandwidth inside-latency"),
        ("--ranks-per-node 4 --bandwidth 1gbit", "inside-latency"),
        ("--ranks-per-node 4 --inside-latency 0s", "inside-bandwidth"),
        ("--link flat.json", ""),
    ],
)
def test_the_output_lists_exactly_the_defaults_in_use(options, defaults):
    *_, advice, _, assumptions = run_plan(options)[1].split("\n\n")
    assert re.findall(r"--([\w-]+)=", assumptions) == [*defaults.split(), "memory-bandwidth"]
    assert ("assumes 1 Gbit/s" in advice) == ("bandwidth" in defaults.split())


def test_the_single_node_chart_varies_the_number_of_gpus_in_the_node(monkeypatch):
    drawn = {}
    monkeypatch.setattr("ptcollect.commands.plan._draw", lambda *arguments: drawn.update(arguments[-1]))
    run_plan("--inside-bandwidth 1MB/s --plot chart.svg")
    assert drawn["dense"] == pytest.approx([2, 3], rel=0.01)
