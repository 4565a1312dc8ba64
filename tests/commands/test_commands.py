"""Tests of `python -m ptcollect doctor` and `bench`: argument parsing, real ranks, and misconfigured launches."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import typer
from typer.testing import CliRunner

import ptcollect as pc
from ptcollect.commands import arguments
from ptcollect.commands.bench import bench
from ptcollect.commands.diagnostics import agreement, network
from ptcollect.commands.diagnostics.examine import examine
from ptcollect.commands.diagnostics.facts import Facts, gather_facts
from ptcollect.commands.diagnostics.finding import Finding, ranks
from ptcollect.commands.diagnostics.launch import Launch, LaunchError, connect, read_launch
from ptcollect.commands.doctor import doctor
from ptcollect.commands.plan import plan
from ptcollect.foundation.sizes import size_in_bytes
from ptcollect.measure.link import MeasuredLink
from ptcollect.measure.pipelines import measure_pipelines
from ptcollect.measure.tournament import schedule_round_robin
from tests.commands.test_input import invoke
from tests.support.platforms import LOOPBACK
from tests.support.ranks import on_ranks
from tests.support.ranks import run as on_each

ROOT = Path(pc.__file__).parents[1]
ENVIRONMENT = {
    **{name: value for name, value in os.environ.items() if name not in ("RANK", "WORLD_SIZE", "MASTER_ADDR")},
    "PYTHONPATH": str(ROOT),
    "GLOO_SOCKET_IFNAME": LOOPBACK,
    "OMP_NUM_THREADS": "1",
    "COLUMNS": "200",
}
TIMEOUT = 2.0
"""Seconds that a step of the doctor waits in the tests."""


def command(*arguments: str, bound: float = 60, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-W", "error", "-m", "ptcollect", *arguments],
        env={**ENVIRONMENT, **environment},
        capture_output=True,
        text=True,
        timeout=bound,
        check=False,
    )


# Arguments ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "size"), [("1", 1), ("4KiB", 4096), ("25MiB", 26214400), ("1.5 mb", 1500000), ("2GiB", 2147483648)]
)
def test_size_strings_parse_to_bytes(text: str, size: int):
    assert size_in_bytes(text, "size") == size


@pytest.mark.parametrize("text", ["", "MiB", "4 Kib s", "-4KiB", "0", "4TiBs", "nan"])
def test_invalid_size_string_raises(text: str):
    with pytest.raises(ValueError, match=rf"size: expected .*size.*, got {re.escape(repr(text))}"):
        size_in_bytes(text, "size")


LARGE_BUCKETS = pc.bucketize("24MiB", device_cap="auto")


@pytest.mark.parametrize(
    ("text", "pipeline"),
    [
        ("dense", pc.chain(pc.bucketize("24MiB", device_cap="48MiB"), pc.average())),
        (" bf16 ", pc.chain(LARGE_BUCKETS, pc.compress("bf16"), pc.average())),
        ("int8", pc.chain(pc.error_feedback(), LARGE_BUCKETS, pc.compress("int8"), pc.average())),
        ("low_rank", pc.chain(pc.error_feedback(), pc.low_rank(4), pc.bucketize(device_cap="128MiB"), pc.average())),
        ("pc.chain(pc.scale(-2.0), pc.all_reduce(op='sum'))", pc.chain(pc.scale(-2.0), pc.all_reduce(op="sum"))),
        ("compress(codecs.topk(0.02))(all_to_all_avg())", pc.compress(pc.codecs.topk(0.02))(pc.all_to_all_avg())),
        ("partition({'*': ring_reduce()})", pc.partition({"*": pc.ring_reduce()})),
    ],
)
def test_pipeline_names_and_expressions_are_parsed(text: str, pipeline: pc.Pipeline):
    assert arguments.read_pipeline(text) == pipeline
    assert arguments.read_pipeline(repr(pipeline)) == pipeline  # the repr parses too


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("dens", "'dens' is not a public name of a stage.*; short names of pipelines are dense, bf16"),
        ("ring_reduce(", "not a Python expression"),
        ("ring_reduce", "ring_reduce is a factory; call it"),
        ("bucketize()", r"expected a pipeline, got Bucketize; add a reducer: chain\(..., average\(\)\)"),
        ("chain(ring_reduce(), bucketize())", "has no reducer after it"),
        ("ring_reduce(ops='sum')", "ops"),
        ("ring_reduce().__class__", "not a public name"),
        ("__import__('os').getcwd()", "not a public name"),
        ("codecs._NAMED", "not a public name"),
        ("1 + 1", "'1 [+] 1' is not a call, a public name or a literal"),
        ("partition({**x})", "not a call, a public name or a literal"),
    ],
)
def test_invalid_pipeline_expression_raises(text: str, message: str):
    with pytest.raises(ValueError, match=message):
        arguments.read_pipeline(text)


def test_lists_split_at_commas_outside_brackets_and_quotes():
    text = "dense, chain(bucketize(), ring_reduce()) ,partition({'a,(': ring_reduce(), '*': all_reduce()}),"
    assert arguments.split(text) == [
        "dense",
        "chain(bucketize(), ring_reduce())",
        "partition({'a,(': ring_reduce(), '*': all_reduce()})",
    ]


def test_shapes_are_read_from_json(tmp_path: Path):
    file = tmp_path / "shapes.json"
    file.write_text('{"fc.weight": [10, 256], "scale": []}')
    assert arguments.read_shapes(file) == {"fc.weight": (10, 256), "scale": ()}
    for content, message in (
        ("{}", "expected names and shapes"),
        ("[1", "cannot be read as JSON"),
        ('{"a": [2.5]}', r"'a': expected a list of non-negative integers, got \[2.5\]"),
    ):
        file.write_text(content)
        with pytest.raises(ValueError, match=message):
            arguments.read_shapes(file)


# Checks of the ranks' reports, without a network --------------------------------------------------------------------


def facts(rank: int, **changes: Any) -> Facts:
    """Return the diagnostic `Facts` of one rank in a healthy two-host job, with `changes` applied."""
    healthy = Facts(
        rank=rank,
        world_size=2,
        host=f"host{rank}",
        machine=f"host{rank}",
        network=f"host{rank}",
        python="3.11.7",
        torch="2.13.0",
        ptcollect="0.1.0",
        backends=["gloo"],
        chosen="eth0",
        interfaces={"lo": "127.0.0.1", "eth0": f"10.0.0.{rank + 1}"},
        resolved="127.0.1.1",
        cores=[*range(8)],
        threads=8,
    )
    return dataclasses.replace(healthy, **changes)


CASES: dict[str, tuple[Callable[..., list[Finding]], list[Facts], str, str, str]] = {
    "all is well": (agreement.world, [facts(0), facts(1)], "ok", "2 of 2 ranks connected, on 2 hosts", ""),
    "one is missing": (
        agreement.world,
        [facts(1)],
        "failed",
        "rank 0 of 2 never connected; only rank 1 did",
        "was started",
    ),
    "a number twice": (agreement.world, [facts(0), facts(1), facts(1)], "failed", "rank 1 connected more", "same RANK"),
    "other worlds": (
        agreement.world,
        [facts(0), facts(1, world_size=3), facts(2)],
        "failed",
        "ranks 0, 2 with WORLD_SIZE=2; rank 1 with WORLD_SIZE=3",
        "hosts x processes",
    ),
    "other torch": (
        agreement.versions,
        [facts(0), facts(1, torch="2.12.1")],
        "failed",
        "torch 2.13.0 on rank 0, 2.12.1 on rank 1",
        "the same version of torch",
    ),
    "a torch of the future": (
        agreement.versions,
        [facts(0, torch="9.1.0"), facts(1, torch="9.1.0")],
        "warning",
        "torch 9.1.0 (not tested)",
        "tested with: 2.1",
    ),
    "nodes": (
        agreement.check_nodes,
        [facts(rank, placement=[rank % 2, 2, rank // 2, False], launcher="mpirun") for rank in range(4)],
        "ok",
        "2 under mpirun: ranks 0, 2; ranks 1, 3",
        "",
    ),
    "ranks that torchrun starts again": (
        agreement.restarts,
        [facts(0, restarts=3), facts(1, restarts=3)],
        "warning",
        "torchrun --max-restarts=3",
        "export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1",
    ),
    "other python patch": (
        agreement.versions,
        [facts(0), facts(1, python="3.11.9")],
        "ok",
        "torch 2.13.0 (tested)",
        "",
    ),
    "other python": (
        agreement.versions,
        [facts(0), facts(1, python="3.12.0")],
        "failed",
        "python 3.11 on rank 0, 3.12 on rank 1",
        "python",
    ),
    "C kernels": (agreement.check_devices, [facts(0, kernels="fused C kernels")], "ok", "fused C kernels", ""),
    "no C kernels on one rank": (
        agreement.check_devices,
        [facts(0, kernels="fused C kernels"), facts(1, kernels="eager PyTorch (not built)")],
        "warning",
        "(not built) on rank 1",
        "with a C compiler",
    ),
    "no Triton": (
        agreement.check_devices,
        [facts(0, device="cuda:0", backend="nccl", kernels="eager PyTorch")],
        "warning",
        "cuda over nccl",
        "install Triton",
    ),
    "no gloo": (agreement.backends, [facts(0), facts(1, backends=["nccl"])], "failed", "no gloo on rank 1", "gloo"),
    "the chosen interface": (agreement.interfaces, [facts(0), facts(1)], "ok", "10.0.0.1, 10.0.0.2", ""),
    "a name like Debian's": (
        agreement.interfaces,
        [facts(0), facts(1, chosen="")],
        "failed",
        "rank 1 on host1: gloo would listen on 127.0.1.1, which other hosts cannot reach (the host name host1 resolves",
        "export GLOO_SOCKET_IFNAME=eth0",
    ),
    "several interfaces": (
        agreement.interfaces,
        [facts(0), facts(1, chosen="", interfaces={"docker0": "172.17.0.1", "eth0": "10.0.0.2", "ib0": "10.1.0.2"})],
        "failed",
        "127.0.1.1",
        (
            "export GLOO_SOCKET_IFNAME=eth0 on that host (if other hosts cannot reach that interface, "
            "try one of ib0, docker0)"
        ),
    ),
    "loopback across hosts": (
        agreement.interfaces,
        [facts(0), facts(1, chosen="lo")],
        "failed",
        "(GLOO_SOCKET_IFNAME=lo)",
        "export GLOO_SOCKET_IFNAME=eth0",
    ),
    "loopback on one host": (
        agreement.interfaces,
        [facts(0, chosen="lo", network="a"), facts(1, chosen="lo", network="a")],
        "ok",
        "share one network",
        "",
    ),
    "no such interface": (
        agreement.interfaces,
        [facts(0), facts(1, chosen="ib0")],
        "failed",
        "rank 1 on host1: GLOO_SOCKET_IFNAME=ib0, but there is no interface ib0",
        "the interfaces are lo, eth0; export GLOO_SOCKET_IFNAME=eth0",
    ),
    "an interface without address": (
        agreement.interfaces,
        [facts(0), facts(1, interfaces={"lo": "127.0.0.1", "eth0": ""})],
        "warning",
        "rank 1 on host1: interface eth0 has no usable address",
        "down",
    ),
    "threads that fit": (agreement.threads, [facts(0), facts(1)], "ok", "at most 8 per rank", ""),
    "threads that have cores of their own": (
        agreement.threads,
        [facts(0, machine="a"), facts(1, machine="a", cores=[*range(8, 16)])],
        "ok",
        "at most 8 per rank",
        "",
    ),
    "threads that do not": (
        agreement.threads,
        [facts(0, machine="a"), facts(1, machine="a")],
        "warning",
        "2 ranks with 16 threads on 8 cores",
        "OMP_NUM_THREADS=4",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_doctor_checks_report_the_expected_level_message_and_fix(case: str):
    check, reports, level, what, fix = CASES[case]
    (finding,) = check(reports)
    assert (finding.level, what in finding.what, fix in finding.fix) == (level, True, True), finding
    assert bool(finding.fix) == (level != "ok")


@pytest.mark.parametrize(
    ("backend", "hosts", "ordered", "levels"),
    [
        ("nccl", [0, 0, 1, 1], 3, ["warning"]),
        ("nccl", [0, 0, 1, 1], 4, ["ok"]),
        ("nccl", [0, 0, 0, 0], 0, []),
        ("nccl", [0, 1, 2, 3], 0, []),
        ("gloo", [0, 0, 1, 1], 0, []),
    ],
)
def test_doctor_checks_the_launch_order_only_if_nccl_sends_within_and_between_nodes(backend, hosts, ordered, levels):
    reports = []
    for rank, host in enumerate(hosts):
        own = gather_facts(Launch(rank, 4), {"NCCL_LAUNCH_ORDER_IMPLICIT": str(int(rank < ordered))})
        reports.append(dataclasses.replace(own, device="cuda:0", backend=backend, placement=[host]))
    findings = [each for check in agreement.CHECKS for each in check(reports) if each.check == "launch order"]
    assert [each.level for each in findings] == levels
    assert all("off on rank 3" in each.what and "IMPLICIT=1" in each.fix for each in findings if each.level != "ok")


def test_consecutive_ranks_are_formatted_as_ranges():
    assert ranks([5, 0, 1, 2]) == "ranks 0-2, 5"


@pytest.mark.parametrize("n", range(1, 10))
def test_round_robin_schedule_pairs_every_two_ranks_once(n: int):
    rounds = list(zip(*(schedule_round_robin(rank, n) for rank in range(n)), strict=True))
    for peers in rounds:
        assert all(peer is None or peers[peer] == rank for rank, peer in enumerate(peers))
    pairs = sorted((rank, peer) for peers in rounds for rank, peer in enumerate(peers) if peer is not None)
    assert pairs == [(a, b) for a in range(n) for b in range(n) if a != b]


# Environments -------------------------------------------------------------------------------------------------------

WELL = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}


@pytest.mark.parametrize("wrong", [{"RANK": ""}, {"RANK": "2"}, {"RANK": "one"}])
def test_launch_error_under_slurm_gives_srun_advice_instead_of_torchrun(wrong: dict[str, str]):
    with pytest.raises(LaunchError, match=r"srun, set RANK=\$SLURM_PROCID") as raised:
        read_launch(WELL | {"SLURM_PROCID": "1"} | wrong)
    assert "torchrun" not in str(raised.value)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"MASTER_ADDR": ""}, "MASTER_ADDR not set; found only RANK, WORLD_SIZE, MASTER_PORT"),
        ({"RANK": "2"}, "RANK=2 with WORLD_SIZE=2: expected a RANK from 0 to 1"),
        ({"RANK": "one"}, "RANK='one' is not an integer"),
    ],
)
def test_invalid_launch_environment_raises(changes: dict[str, str], message: str):
    with pytest.raises(LaunchError, match=message):
        read_launch({**WELL, **changes})


def test_unreachable_store_raises_with_its_address():
    with pytest.raises(LaunchError, match=r"rank 1 cannot reach .* store at MASTER_ADDR=127\.0\.0\.1 .*is running"):
        connect(read_launch({**WELL, "MASTER_PORT": str(free_port())}), 1.0)
    with pytest.raises(LaunchError, match=r"no[.]such[.]host[.]invalid cannot be resolved on this host"):
        connect(read_launch({**WELL, "MASTER_ADDR": "no.such.host.invalid"}), 1.0)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


# Launches: three processes go through all of them -------------------------------------------------------------------

LAUNCHES: dict[str, dict[str, Any]] = {
    "well": {},
    "an interface that is not there": {"changed": 1, "chosen": "eth77"},
    "another torch": {"changed": 1, "torch": "2.12.1"},
    "another world": {"changed": 2, "world_size": 4},
    "two that cannot talk": {"apart": (1, 2)},
    "a rank that dies": {"dies": 2},
    "without rank 2": {},
}


def go_through_launches(rank: int, n: int) -> dict[str, Any]:
    """Run the doctor on this rank for each scenario in `LAUNCHES`; return the exit codes and findings that it gets."""
    told = {}
    for name, launch in LAUNCHES.items():
        place = Launch(rank, n, "127.0.0.1", int(os.environ["MASTER_PORT"]), attempt=name)
        local_facts = gather_facts(place, os.environ)
        if launch.get("changed") == rank:
            local_facts = dataclasses.replace(
                local_facts, **{field: launch[field] for field in ("chosen", "torch", "world_size") if field in launch}
            )
        if launch.get("dies") == rank:
            from ptcollect.commands.diagnostics.meeting import Meeting

            meeting = Meeting(connect(place, TIMEOUT), place, TIMEOUT)
            meeting.arrive(local_facts)
            meeting.decision()
            os._exit(7)
        with pytest.MonkeyPatch.context() as patch:
            if rank in launch.get("apart", ()):
                patch.setattr(network, "_try_pair", fail_between(launch["apart"], network._try_pair))
            meeting, examination = examine(connect(place, TIMEOUT), place, local_facts, TIMEOUT)
        if examination is None:
            assert meeting.wait_for_exit_code(10 * TIMEOUT) in (0, 1)
            continue
        meeting.dismiss(examination.code)
        findings = [dataclasses.asdict(finding) for finding in examination.findings]
        told[name] = {"code": examination.code, "findings": findings}
    return told


def fail_between(apart: tuple[int, int], connected: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the connection probe `connected`, so that it fails between the two ranks in `apart`."""

    def try_pair(meeting: Any, peer: int, pair: str, patience: float) -> Any:
        if {meeting.launch.rank, peer} == set(apart):
            raise network.PairError("no connection: refused")
        return connected(meeting, peer, pair, patience)

    return try_pair


@pytest.fixture(scope="module")
def told() -> dict[str, Any]:
    """Return the doctor's exit code and findings on rank 0 for each scenario in `LAUNCHES`."""
    answers: list[dict[str, Any]] = on_each(3, go_through_launches, group=False, ends={2: 7})
    return answers[0]


@pytest.mark.parametrize(
    ("name", "code", "failures"),
    [
        ("well", 0, []),
        ("without rank 2", 1, ["rank 2 of 3 never connected; only ranks 0-1 did"]),
        ("an interface that is not there", 1, ["GLOO_SOCKET_IFNAME=eth77, but there is no interface eth77"]),
        ("another torch", 1, [f"torch {torch.__version__} on ranks 0, 2, 2.12.1 on rank 1"]),
        ("another world", 1, ["ranks 0-1 with WORLD_SIZE=3; rank 2 with WORLD_SIZE=4", "rank 3 of 4 never connected"]),
        ("two that cannot talk", 1, ["ranks 1 and 2 (127.0.0.1 and 127.0.0.1): no connection: refused"]),
        ("a rank that dies", 1, ["rank 2 never reported back"]),
    ],
)
def test_doctor_reports_the_expected_failures_for_each_launch(
    told: dict[str, Any], name: str, code: int, failures: list[str]
):
    report = told[name]
    failed = [f"{finding['what']}" for finding in report["findings"] if finding["level"] == "failed"]
    assert report["code"] == code
    if name != "a rank that dies":  # the probes to a dead rank fail too
        assert len(failed) == len(failures), failed
    for expected in failures:
        assert any(expected in what for what in failed), (expected, failed)
    checks = {finding["check"] for finding in report["findings"]}
    on_the_network = {"pairs", "group", "all_reduce", "ring_reduce", "transport"}
    assert on_the_network <= checks if name in ("well", "another torch") else not {"ring_reduce"} & checks


def examine_alone(rank: int, n: int, file: Path) -> tuple[int, str]:
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(io.StringIO()) as output:
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
            patch.delenv(name)
        patch.delenv("TORCHELASTIC_USE_AGENT_STORE")
        patch.setattr("ptcollect.kernels.library._load_library", lambda: "the kernels were not built")
        try:
            doctor(json_file=file)
        except typer.Exit as end:
            return end.exit_code, output.getvalue()
    pytest.fail("the doctor returned without an exit code")


def test_doctor_without_a_launcher_prints_a_torchrun_command(tmp_path: Path):
    ((code, output),) = on_each(1, examine_alone, {"file": tmp_path / "found.json"}, group=False, new=True)
    assert code == 0, output
    assert "torchrun --nproc-per-node 4 -m ptcollect doctor" in output
    assert "warning device: without the C kernels" in output
    report = json.loads((tmp_path / "found.json").read_text())
    assert report["ok"]
    assert [finding["check"] for finding in report["findings"]][:2] == ["environment", "ranks"]
    assert os.environ["PTCOLLECT_TOKEN"] not in f"{output} {report}"


# bench --------------------------------------------------------------------------------------------------------------

MEASURED = ("dense", "int8", "chain(scale(1e39), ring_reduce())")
SHAPES = {"a": [300], "b": [5, 7]}


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory) -> tuple[subprocess.CompletedProcess[str], dict[str, Any]]:
    """Run `bench` once on two local ranks; return the completed process and its JSON output."""
    folder = tmp_path_factory.mktemp("bench")
    (folder / "shapes.json").write_text(json.dumps(SHAPES))
    options = ["--pipelines", ",".join(MEASURED), "--model-shapes", str(folder / "shapes.json"), "--repeats", "2"]
    options += ["--codecs", "int8", "--codec-size", "64KiB", "--json", str(folder / "out.json"), "--limit", "50"]
    process = command("bench", "--local", "2", *options)
    assert (folder / "out.json").exists(), process.stderr
    return process, json.loads((folder / "out.json").read_text())


def test_bench_byte_counts_match_the_simulator(measured: tuple[Any, dict[str, Any]]):
    rows = {row["name"]: row for row in measured[1]["pipelines"]}
    assert list(rows) == ["dist.all_reduce", *MEASURED], "the order in which they were asked for"
    trees = [{name: torch.full(shape, rank + 1.0) for name, shape in SHAPES.items()} for rank in range(2)]
    for name in MEASURED:
        simulated = pc.simulate(arguments.read_pipeline(name.replace("1e39", "1.0")), trees)
        assert rows[name]["sent_bytes"] == simulated.bytes
        assert (rows[name]["messages"], rows[name]["rounds"]) == (simulated.messages[0], simulated.rounds[0])
    assert rows["dist.all_reduce"]["sent_bytes"] == [335 * 4] * 2  # a ring of two: half a vector out twice


@on_ranks(2)
def test_bench_timings_are_identical_on_all_ranks(rank: int, n: int):
    times = measure_pipelines({"ring": pc.ring_reduce()}, {"a": (5,)}, 3, lambda turns, _: turns)
    reports: list[Any] = [None] * n
    dist.all_gather_object(reports, [time.seconds for time in times])
    assert reports[0] == reports[1]  # two clocks never agree to the nanosecond by themselves


def test_bench_reports_times_relative_to_the_bandwidth_limit(measured: tuple[Any, dict[str, Any]]):
    report = measured[1]
    assert report["world_size"] == 2
    (_, forth), (back, _) = report["bandwidth"]
    assert (report["bandwidth"][0][0], report["latency"][1][1]) == (None, None)
    assert min(forth, back) > 1e6
    assert 0 <= report["message_overhead"] < 0.1
    for row in report["pipelines"]:
        limit = max(row["sent_bytes"][0] / forth, row["sent_bytes"][1] / back)
        assert row["limit_seconds"] == pytest.approx(limit, rel=1e-12)
        if not row["failed"]:
            samples = row["seconds"]["samples"]
            assert len(samples) == 2
            assert row["seconds"]["median"] == pytest.approx(sum(samples) / 2)
            assert row["fraction"] == pytest.approx(limit / row["seconds"]["median"], rel=1e-12)
            baseline = report["pipelines"][0]["seconds"]["samples"]
            expected = sum(ours / theirs for ours, theirs in zip(samples, baseline, strict=True)) / 2
            assert row["ratio"]["median"] == pytest.approx(expected)


def test_bench_compares_with_a_bf16_all_reduce(measured: tuple[Any, dict[str, Any]]):
    process, report = measured
    int8 = report["pipelines"][2]
    ours, bf16 = int8["seconds"]["samples"], int8["bf16_seconds"]["samples"]
    assert bf16 != report["pipelines"][0]["seconds"]["samples"]
    ratio = (ours[0] / bf16[0] + ours[1] / bf16[1]) / 2
    assert re.search(rf"\nint8 .* {ratio:.2f} +\d+ bytes", process.stdout)


def test_bench_prints_a_plan_command_that_runs(measured: tuple[Any, dict[str, Any]]):
    (options,) = re.findall(r"python -m ptcollect plan (.*)", measured[0].stdout)
    result = invoke(plan, *options.split())
    assert result.exit_code == 0, result.output
    assert result.output.startswith("Predicted step for 335 parameters on 2 CPU ranks\nOne node: ")


def test_bench_shows_what_failed_and_why(measured: tuple[Any, dict[str, Any]]):
    process, report = measured
    failed = report["pipelines"][-1]
    assert failed["failed"].startswith(
        "rank 0: ValueError: the pipeline's result on the benchmark's gradients is not finite"
    )
    assert (failed["seconds"], failed["fraction"]) == (None, None)
    assert process.returncode == 1
    assert re.search(r"chain\(scale\(1e39\), ring_reduce\(\)\) +FAILED", process.stdout)
    assert "FAILED chain(scale(1e39), ring_reduce()): rank 0: ValueError: the pipeline's" in process.stdout


def test_bench_reports_the_numerical_error_of_each_pipeline(measured: tuple[Any, dict[str, Any]]):
    dense, int8 = measured[1]["pipelines"][1:3]
    assert 0 <= dense["off"] < 1e-6
    assert 0.02 < int8["off"] < 0.3


@on_ranks(2)
def test_bench_ranks_codecs_as_their_update_errors_on_real_gradients(rank: int, n: int):
    names = ("bf16", "sqrt8", "int8", "sqrt4", "int4", "topk")  # in the order of docs/compression.md's errors
    _, *times = measure_pipelines(
        {name: pc.parse(name) for name in names}, {"a": (256, 256)}, 1, lambda turns, _: turns
    )
    errors = {time.name: time.off for time in times}
    assert list(errors.values()) == sorted(errors.values()), errors
    assert errors["int8"] > 3 * errors["sqrt8"], errors


def test_bench_times_codecs(measured: tuple[Any, dict[str, Any]]):
    copy, encode, decode = measured[1]["codecs"]
    assert (copy["operation"], copy["bytes"]) == ("copy", 65536)
    for row in (encode, decode):
        assert row["wire_bytes"] == pc.codecs.int8().wire_bytes(16384)
        assert row["gigabytes_per_second"] == pytest.approx(65536 / row["seconds"]["median"] / 1e9)


def run_bench_with_stub_codecs(rank: int, n: int) -> None:
    def measure_codecs(*_: Any) -> list[Any]:
        assert not dist.is_initialized(), "the other ranks wait, and not for longer than the timeout"
        return []

    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(io.StringIO()) as output:
        patch.setattr("ptcollect.commands.bench.measure_codecs", measure_codecs)
        with contextlib.suppress(typer.Exit):
            bench(["dense"], "1KiB", repeats=1)
    assert ("dense" in output.getvalue()) == (rank == 0)


def test_bench_times_codecs_after_destroying_the_process_group():
    on_each(2, run_bench_with_stub_codecs, group=False, new=True)


def test_minimum_transfer_time_is_set_by_the_slowest_rank():
    link = MeasuredLink([[None, 10.0, 40.0], [20.0, None, 5.0], [1.0, 2.0, None]], [], 0.0)
    assert link.limit([80, 10, 1]) == 2.0  # rank 0: 80 bytes at 40 bytes per second
    assert link.limit([80, 100, 1]) == 5.0
    assert link.limit([80, 100, 20]) == 10.0


def test_local_ranks_that_take_too_long_are_killed():
    process = run(["bench", "--local", "2", "--limit", "1", "--repeats", "1000"])
    assert process.exit_code == 1
    assert "all ranks were killed" in process.stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["bench"], "torchrun --nproc-per-node 4 -m ptcollect bench"),
        (["bench", "--pipelines", "recipes.diloco(20)"], "communicates only once in 20 steps"),
        (["bench", "--local", "2", "--json", "nowhere/out.json"], "there is no folder nowhere"),
        (["bench", "--local", "2", "--pipelines", "dens"], "'dens' is not a public name"),
        (["bench", "--local", "2", "--sizes", "25MB,x"], "expected bytes as an int or a size such as"),
        (["bench", "--local", "2", "--codecs", "int9"], "unknown codec 'int9'"),
        (["bench", "--local", "2", "--codecs", "int8(9, 9)"], "cannot parse 'int8(9, 9)'"),
        (["bench", "--local", "2", "--codecs", "ring_reduce()"], "expected a codec, got"),
    ],
)
def test_bench_rejects_invalid_arguments(options: list[str], message: str):
    process = run(options)
    assert process.exit_code == 2
    assert message in re.sub(r"[│\s]+", " ", process.output)


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("doctor", ["before training", "--timeout", "--json"]),
        (
            "bench",
            ["--pipelines", "--sizes", "--params", "--model-shapes", "--codecs", "--repeats", "--json", "--local"],
        ),
    ],
)
def test_help_lists_the_options_of_each_command(name: str, parts: list[str]):
    process = run([name, "--help"])
    assert process.exit_code == 0
    for part in parts:
        assert part in process.output


def run(options: list[str]) -> Any:
    """Invoke the CLI in this process, with a wide terminal and without the launcher's environment variables."""
    app = typer.Typer()
    app.command("doctor")(doctor)
    app.command("bench")(bench)
    unset_variables = dict.fromkeys(("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"))
    return CliRunner().invoke(app, options, env={**unset_variables, "COLUMNS": "200", "NO_COLOR": "1"})
