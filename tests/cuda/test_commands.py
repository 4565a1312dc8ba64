"""`python -m ptcollect doctor`, `bench` and `plan` on GPUs, without a warning from torch."""

import contextlib
import io
import json
import math
import os
import sys
from unittest import mock

import pytest

from ptcollect.__main__ import main
from tests.cuda.cpp_warnings import show_cpp_warnings
from tests.cuda.process_groups import run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.gpu.devices import needs_standins

pytest.importorskip("typer")

# Without lag, an event is complete as soon as its work is.
ENVIRONMENT = {"PTCOLLECT_KERNELS": "0", "STANDIN_LAG": "0", "STANDIN_MAX_BYTES": "1000000", "COLUMNS": "200"}


def run_command(rank, n, words):
    """Return what the command prints, and the number of NCCL communicators that it has created, if that is known."""
    show_cpp_warnings()
    sys.argv = ["ptcollect", *map(str, words)]
    with contextlib.redirect_stdout(io.StringIO()) as printed, pytest.raises(SystemExit, match="0"):
        main()
    return printed.getvalue(), read_counters()["nccl communicators"] if HAS_COUNTERS else None


def launch(n, *words):
    return run_on_gpus(n, run_command, backend=None, environment=ENVIRONMENT, words=words)[0]


@pytest.mark.parametrize("n", [2, 4])
def test_doctor_finds_the_gpus_ready(n):
    printed, _ = launch(n, "doctor", "--timeout", "60")
    assert "cuda over nccl" in printed
    assert "ready to train" in printed


@pytest.mark.parametrize(
    ("has_compiler", "expected"), [(True, "fused Triton kernels"), (False, "eager PyTorch (Triton cannot start")]
)
def test_doctor_reports_triton_kernels_only_if_they_start(has_compiler, expected, tmp_path):
    environment = ENVIRONMENT | {"PTCOLLECT_KERNELS": "1"}
    if not has_compiler:
        environment |= {"PATH": str(tmp_path), "CC": str(tmp_path / "cc"), "TRITON_CACHE_DIR": str(tmp_path)}
    printed, _ = run_on_gpus(2, run_command, backend=None, environment=environment, words=["doctor"])[0]
    assert expected in printed
    assert ("Python.h" in printed) != has_compiler


@pytest.mark.parametrize("n", [2, 4])
def test_bench_measures_every_link_and_plan_reads_the_result(n, tmp_path):
    path = tmp_path / "measured.json"
    sizes = "--sizes", "64KiB", "--codec-size", "64KiB", "--repeats", "1"
    _, communicators = launch(n, "bench", *sizes, "--pipelines", "dense,int8", "--codecs", "int8", "--json", path)
    if HAS_COUNTERS:
        assert communicators == 2  # the default group's and the private one; none for a pair
    measured = json.loads(path.read_text())
    assert (measured["device"], measured["backend"]) == ("cuda", "nccl")
    assert [[rate is not None for rate in row] for row in measured["bandwidth"]] == [
        [source != target for target in range(n)] for source in range(n)
    ]
    assert [row["failed"] for row in measured["pipelines"]] == [""] * 3
    assert list(measured["collectives"]) == ["inside"]
    assert all(row["bf16_ratio"] for row in measured["pipelines"])

    model = "--params", "1M", "--world", n, "--pipelines", "int8", "--backend", "nccl"
    printed, _ = launch(1, "plan", *model, "--link", path, "--codec-speed", path)
    assert "int8" in printed


def bench_two_nodes(rank, n, min_rate):
    """Run the `bench` command on two emulated nodes; return its output and its default input sizes in bytes.

    The timing of pipelines is mocked, so no pipeline runs.
    """
    os.environ["GROUP_RANK"] = str(rank // 2)
    with (
        mock.patch("ptcollect.commands.bench._MIN_RATE_FOR_BUCKET", min_rate),
        mock.patch("ptcollect.commands.bench.measure_pipelines", return_value=[]) as measure,
    ):
        printed, _ = run_command(rank, n, ["bench", "--repeats", "1", "--codecs", ""])
    return printed, [4 * sum(map(math.prod, call.args[1].values())) for call in measure.call_args_list]


@needs_standins("large messages without values")
@pytest.mark.parametrize(("min_rate", "largest"), [(0, 128 << 20), (math.inf, 25 << 20)], ids=["fast", "slow"])
def test_bench_on_two_nodes_measures_up_to_the_gpu_bucket_size_unless_the_link_is_slow(min_rate, largest):
    printed, sizes = run_on_gpus(4, bench_two_nodes, backend=None, environment=ENVIRONMENT, min_rate=min_rate)[0]
    assert max(sizes) == largest
    assert "plan --backend nccl --world 4 --ranks-per-node 2 --inside-bandwidth" in printed


def run_as_task(rank, n, words):
    """Run a command as one of more local ranks than it sees GPUs; return what it writes to stdout and stderr."""
    os.environ["LOCAL_WORLD_SIZE"] = "8"
    # faulthandler needs a real file.
    with contextlib.redirect_stderr(io.StringIO()) as errors, mock.patch("ptcollect.commands.doctor.faulthandler"):
        printed, _ = run_command(rank, n, words)
    return printed + errors.getvalue()


@needs_standins("STANDIN_DEVICES")
@pytest.mark.parametrize("command", ["doctor", "bench"])
@pytest.mark.parametrize("gpus", [1, 2], ids=["shared", "own"])
def test_tasks_that_see_few_gpus_use_them_if_they_differ_and_otherwise_say_so(command, gpus, tmp_path):
    path, environment = tmp_path / "results.json", ENVIRONMENT | {"STANDIN_DEVICES": str(gpus)}
    options = ["--sizes", "4KiB", "--repeats", "1", "--pipelines", "dense", "--codecs", ""] * (command == "bench")
    words = [command, *options, "--timeout", "60", "--json", path]
    printed = run_on_gpus(2, run_as_task, backend=None, environment=environment, words=words)[0]
    results = json.loads(path.read_text())
    setup = results["facts"][0] if command == "doctor" else results
    assert setup["backend"] == ("nccl" if gpus == 2 else "gloo")
    assert ("a GPU is unused" in printed) == (gpus == 1)
