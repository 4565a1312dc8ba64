"""`python -m ptcollect doctor`, `bench` and `plan` on GPUs, without a warning from torch."""

import contextlib
import io
import json
import sys

import pytest

from ptcollect.__main__ import main
from tests.cuda.cpp_warnings import show_cpp_warnings
from tests.cuda.process_groups import run_on_gpus
from tests.cuda.standins.counters import read_counters

# Without lag, an event is complete as soon as its work is.
ENVIRONMENT = {"PTCOLLECT_KERNELS": "0", "STANDIN_LAG": "0", "STANDIN_MAX_BYTES": "1000000", "COLUMNS": "200"}


def run_command(rank, n, words):
    """Return what the command prints, and the number of NCCL communicators that it has created."""
    show_cpp_warnings()
    sys.argv = ["ptcollect", *map(str, words)]
    with contextlib.redirect_stdout(io.StringIO()) as printed, pytest.raises(SystemExit, match="0"):
        main()
    return printed.getvalue(), read_counters()["nccl communicators"]


def launch(n, *words):
    return run_on_gpus(n, run_command, backend=None, environment=ENVIRONMENT, words=words)[0]


@pytest.mark.parametrize("n", [2, 4])
def test_doctor_finds_the_gpus_ready(n):
    printed, _ = launch(n, "doctor", "--timeout", "60")
    assert "cuda over nccl" in printed
    assert "ready to train" in printed


@pytest.mark.parametrize("n", [2, 4])
def test_bench_measures_every_link_and_plan_reads_the_result(n, tmp_path):
    path = tmp_path / "measured.json"
    sizes = "--sizes", "64KiB", "--codec-size", "64KiB", "--repeats", "1"
    _, communicators = launch(n, "bench", *sizes, "--pipelines", "dense,int8", "--codecs", "int8", "--json", path)
    assert communicators == 2  # the default group's and the private one; none for a pair
    measured = json.loads(path.read_text())
    assert (measured["device"], measured["backend"]) == ("cuda", "nccl")
    assert [[rate is not None for rate in row] for row in measured["bandwidth"]] == [
        [source != target for target in range(n)] for source in range(n)
    ]
    assert [row["failed"] for row in measured["pipelines"]] == [""] * 3

    model = "--params", "1M", "--world", n, "--pipelines", "int8", "--backend", "nccl"
    printed, _ = launch(1, "plan", *model, "--link", path, "--codec-speed", path)
    assert "int8" in printed
