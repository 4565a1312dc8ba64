"""`python -m benchmarks gpu_report` on CPUs; tests/cuda runs it on the stand-in GPUs."""

import contextlib
import json
import os
import re
import subprocess
import sys
import time
import warnings
import zipfile
from dataclasses import replace
from functools import partial
from importlib import metadata
from unittest import mock

import pytest
import torch.distributed as dist

import ptcollect as pc
from benchmarks import ROOT
from benchmarks.report import requirements
from benchmarks.report.contenders import CONTENDERS, README_CHAIN
from benchmarks.report.environment import describe_environment, run_device_tests
from benchmarks.report.json_report import format_json
from benchmarks.report.markdown import format_summary
from benchmarks.report.measurements import Check, Rates, Steps
from benchmarks.report.parts import list_stages, select_parts
from benchmarks.report.prediction import predict_steps
from benchmarks.report.ranks import Layout, PartError, PartStoppedError, Ranks
from benchmarks.report.results import Comparison, LossCurve, QuantizerTiming, Results, Timing, Verdict
from benchmarks.report.runner import Part, PartRun, Report
from benchmarks.report.steps import compare_steps
from benchmarks.report.text_training import train_on_text
from benchmarks.report.workload import Workload
from benchmarks.sync.gpu_report import main
from ptcollect.foundation.files import write_file
from ptcollect.measure.collectives import BusRates
from tests.support.platforms import LOOPBACK, needs_posix

pytestmark = needs_posix


def read_rows(report, title):
    """Return the cells of the rows of a contender, in all tables."""
    return [re.split(r" *\| *", line)[2:-1] for line in report.splitlines() if line.startswith(f"| {title} ")]


def enlarge(grads):
    return {name: 1.05 * grad for name, grad in grads.items()}


def enlarge_on_one_rank(grads):
    return {name: (1 + 1e-4 * dist.get_rank()) * grad for name, grad in grads.items()}


def run_out_of_memory(grads):
    if dist.get_rank() == 1:
        raise MemoryError("planted")
    return grads


def test_wrong_gradients_and_an_error_are_recorded_and_the_other_parts_are_kept(tmp_path, monkeypatch, capsys):
    for function in (enlarge, enlarge_on_one_rank, run_out_of_memory):
        pipeline = pc.chain(README_CHAIN, pc.stateless(function))
        contender = replace(CONTENDERS["readme"], title=function.__name__, pipeline=pipeline)
        monkeypatch.setitem(CONTENDERS, function.__name__, contender)
    output = tmp_path / "report.md"
    names = "ddp stock_bf16 enlarge enlarge_on_one_rank readme sqrt4 run_out_of_memory"
    options = f"--device cpu --size tiny --tokens 32 --repetitions 2 --contenders {names} --output"
    monkeypatch.setattr(sys, "argv", ["gpu_report", *options.split(), str(output)])
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    monkeypatch.setenv("PTCOLLECT_KERNELS", "0")
    with mock.patch("benchmarks.report.runner.write_file", side_effect=write_file) as write:
        assert main() == 1

    report = output.read_text()
    failures = dict(re.findall(r"\*\*FAILED: (.*)\.\*\* (.*)", report))
    assert list(failures) == ["enlarge", "enlarge_on_one_rank", "run_out_of_memory"]
    assert re.search(r"relative error of 0\.05\d?; expected less than 0\.03", failures["enlarge"])
    assert failures["enlarge_on_one_rank"] == "The gradients differ between the ranks."
    assert "MemoryError: planted" in report
    assert read_rows(report, "enlarge")[1][0] == "WRONG"
    assert read_rows(report, "torch's bf16 hook")[0][1] == "1.00"
    checks = [read_rows(report, CONTENDERS[name].title)[1] for name in ("ddp", "stock_bf16", "readme", "sqrt4")]
    assert [check[0] for check in checks] == ["ok"] * 4
    assert float(checks[0][1]) < 1e-6 < float(checks[1][1]) < float(checks[2][1]) < float(checks[3][1])

    drafts = [call.args[1].decode() for call in write.call_args_list]
    assert any("has not finished" in each and "| plain DDP" in each and "| enlarge" not in each for each in drafts)
    assert "has not finished" not in report
    assert list(json.loads(output.with_suffix(".json").read_text())["errors"]) == list(failures)
    printed = capsys.readouterr().out
    assert re.search(r"(?s)\] plain DDP \.\.\..*\] +FAILED.*\| plain DDP", printed)
    repeated = [CONTENDERS[name].title for name in ("sqrt4", "readme", "stock_bf16", "ddp")]
    assert re.findall(r"\] (.*), again \.\.\.", printed) == repeated
    assert "**Codecs run in eager PyTorch (PTCOLLECT_KERNELS" in report


def print_and_return(device):
    os.write(2, b"last words\n")
    return device.type


def hang(device):
    time.sleep(1000)


def crash(device):
    os._exit(7)


def test_a_part_that_hangs_or_crashes_raises_and_the_next_gets_new_ranks(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    with contextlib.closing(Ranks(Layout("cpu", 1))) as ranks:
        assert ranks.run(print_and_return, 100).result == "cpu"
        with pytest.raises(PartError, match=r"(?s)No result within 0\.1 s.*last words"):
            ranks.run(hang, 0.1)
        with pytest.raises(PartError, match="Rank 0: exited with code 7"):
            ranks.run(crash, 100)


def warn_on_ranks(device):
    warnings.warn("from all", RuntimeWarning, stacklevel=1)
    if dist.get_rank() == 1:
        warnings.warn("from one", RuntimeWarning, stacklevel=1)


def warn_and_raise(device):
    if dist.get_rank() == 1:
        warnings.warn("the cause", RuntimeWarning, stacklevel=1)
        raise MemoryError("planted")


def test_the_report_has_the_warnings_of_every_rank_also_from_a_part_that_fails(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    results = build_results(Layout("cpu", 2))

    def warn(run):
        run.call(warn_on_ranks)
        run.call(warn_and_raise)

    Report(results, tmp_path / "report.md").run_stages([[Part("warn", results.layout, 100, warn)]])
    assert "- Warning: from all (ranks 0-1)\n- Warning: from one (rank 1)" in format_summary(results)
    assert "Rank 1 had warned: the cause" in results.errors["warn"]


def build_results(layout, **fields):
    contenders = {name: CONTENDERS[name] for name in ("ddp", "sqrt8")}
    return Results(Workload("gpt2", 2048, "bf16", 2), contenders, [Comparison(layout)], **fields)


def answer_calls(function):
    """Replace the ranks by ``function(part, *arguments)``."""
    return mock.patch.object(PartRun, "call", lambda run, part, *arguments: function(part, *arguments))


def test_a_failed_check_stops_nothing_and_a_part_without_time_stops_only_itself(tmp_path):
    def check_twice(run):
        run.check("wrong", lambda device: Verdict(False, "Planted."))
        run.check("right", lambda device: Verdict(True))

    results = build_results(Layout("cpu", 1))
    stages = [[Part("late", results.layout, 0, check_twice)], [Part("prompt", results.layout, 100, check_twice)]]
    with mock.patch.object(Ranks, "run", lambda ranks, part, seconds: mock.Mock(result=part(None), warnings=())):
        Report(results, tmp_path / "report.md").run_stages(stages)
        assert list(results.errors) == ["the rest of late", "prompt: wrong"]
        assert read_rows(format_summary(results), "prompt") == [["1 of 2"]]
        Report(results, tmp_path / "report.md", seconds=0).run_stages(stages[1:])
        assert "the time was up" in results.errors["the rest of prompt"]


@pytest.mark.parametrize("gpus", [1, 2])
def test_a_part_that_reads_a_clock_runs_alone(gpus):
    stages = select_parts(list_stages(build_results(Layout("cuda", 2, gpus=gpus))), None, None)
    lone_parts = [stage[0].name for stage in stages if len(stage) == 1]
    assert lone_parts == ["step"] * (gpus == 2) + ["speed", "host", "link"]


def test_parts_are_selected_by_name_or_by_their_first_word():
    stages = list_stages(build_results(Layout("cuda", 2, gpus=1)))
    parts = [part for stage in select_parts(stages, ["training", "bytes int4"], 7) for part in stage]
    assert [part.name for part in parts] == ["bytes int4", "training ddp", "training sqrt8", "training hook_sqrt8"]
    assert {part.seconds for part in parts} == {7}
    with pytest.raises(ValueError, match=r"expected one of 'step', .* got 'byte'"):
        select_parts(stages, ["byte"], None)


def test_ranks_that_share_a_gpu_give_no_step_time_and_no_prediction(tmp_path, capsys):
    def answer(part, *arguments):
        answers = {"describe_kernels": "fused", "measure_steps": Steps([0.777], 10**9, 10**9, Check(0.0, True, {}))}
        return answers[part.__name__]

    results = build_results(Layout("cuda", 2, gpus=1))
    part = Part("step", results.layout, 100, lambda run: compare_steps(results.comparisons[0], run))
    with answer_calls(answer), mock.patch("benchmarks.report.runner.describe_environment", str):
        Report(results, tmp_path / "report.md").run_stages([[part]])
    assert not results.errors
    report = (tmp_path / "report.md").read_text()
    assert read_rows(report, '"sqrt8"')[0] == ["1.00", "1.00", "0.00"]
    assert "777" not in report + capsys.readouterr().out
    assert json.loads(format_json(results))["comparisons"][0]["steps"]["sqrt8"]["seconds"] == []


def test_a_training_that_misses_plain_ddps_loss_fails(tmp_path):
    def answer(part, workload=None, name=None, steps=None):
        if name is None:
            return Verdict(True)
        final_loss = {"ddp": 2.0, "sqrt8": 2.01, "hook_sqrt8": 2.1}[name]
        return [3.0] + [final_loss] * (steps - 1), {"Triton run_hop": 1}

    results = build_results(Layout("cpu", 2))
    names = ("hook_sqrt8", "ddp", "sqrt8")
    stages = [[Part(name, results.layout, 100, partial(train_on_text, name))] for name in names]
    with answer_calls(answer):
        Report(results, tmp_path / "report.md").run_stages(stages)
    assert results.errors == {'loss of "sqrt8" as a hook': "The loss is 2.1450; expected 2.0500 within 2%."}


def test_the_ratios_divide_by_their_baselines():
    size = 256 << 20
    results = build_results(
        Layout("cuda", 2, gpus=1),
        host_seconds={"no synchronization": [10, 50, 10], "stock_bf16": [12, 52, 12], "sqrt8": [13, 53, 90]},
        kernels={"device copy": {size: Timing(1, 8)}, "sqrt8 encode": {size: Timing(1.25, 5)}},
        quantizers={"sqrt4": QuantizerTiming(1, 3, 0.1), "bitsandbytes, 4 bits": QuantizerTiming(4, 4, 0.1)},
        transfer_seconds={"stock_bf16": [2.0], "sqrt8": [1.1]},
        loss_curves={"ddp": LossCurve(10, [2.0] * 10), "sqrt8": LossCurve(10, [3.0])},
    )
    assert list(json.loads(format_json(results))["ratios"].values()) == [
        {"sqrt8": 1.5},
        {"sqrt8 encode": 0.5},
        {"sqrt4 encode": 0.25, "sqrt4 decode": 0.75},
        {"sqrt8": 0.55},
    ]
    title = "Transfer behind a rate limit, over torch's bf16 hook's (2 ranks on one GPU)"
    assert read_rows(format_summary(results), title) == [['"sqrt8"', "0.550"]]


def test_the_report_without_a_gpu_says_what_to_run(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["gpu_report"])
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    with pytest.raises(SystemExit, match="2"):
        main()
    (message,) = capsys.readouterr().err.splitlines()
    assert "make gpu-report PYTHON=" in message


def test_the_device_tests_without_a_gpu_say_once_what_to_run():
    environment = os.environ | {"GPU_TESTS_ON": "cuda", "CUDA_VISIBLE_DEVICES": "-1"}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/gpu/test_kernel_check.py"]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode
    assert (result.stdout + result.stderr).count("make test-gpu PYTHON=") == 1


def test_ranks_that_cannot_connect_are_not_started_again():
    with contextlib.closing(Ranks(Layout("cpu", 2))) as ranks:
        with pytest.raises(PartError, match="No result within 0 s"):
            ranks.run(str, 0)
        with pytest.raises(PartStoppedError, match="Not run, because the ranks could not connect"):
            ranks.run(str, 100)


def test_predictions_use_the_rate_of_each_contenders_collectives():
    def predict(**rates):
        bus = BusRates(1, **dict.fromkeys(("all_reduce", "all_to_all", "all_gather"), 1e9) | rates)
        contenders = {name: CONTENDERS[name] for name in ("ddp", "fp16", "readme", "sqrt8")}
        predictions = predict_steps(contenders, 10**8, 2, 0.01, Rates(bus, 1e12), None)
        return [each.seconds for each in predictions.values()]

    assert predict() == pytest.approx([0.4, 0.2, 0.1, 0.1], abs=0.02)  # 4, 2 and 1 bytes per parameter
    assert predict(all_to_all=0.25e9) == pytest.approx([0.4, 0.2, 0.41, 0.26], abs=0.02)


def test_the_table_compares_time_and_memory_with_the_16_bit_hook():
    def make_steps(seconds, peak):
        return Steps(seconds, peak * 10**8, 50 * 10**8, Check(0.0, True, {}))

    steps = {"fp16": make_steps([0.1, 0.2, 0.6], 40), "sqrt8": make_steps([0.15], 43)}
    comparison = Comparison(Layout("cuda", 2), steps)
    report = format_summary(Results(Workload("gpt2", 2048, "fp16", 3), CONTENDERS, [comparison]))
    assert "124,475,904 float32 parameters" in report
    assert read_rows(report, "torch's fp16 hook")[0] == ["200.0 (100.0 to 600.0)", "1.00", "4.00", "5.00", "0.00"]
    assert read_rows(report, '"sqrt8"')[0] == ["150.0 (150.0 to 150.0)", "0.75", "4.30", "5.00", "0.30"]


def test_a_missing_package_is_named_with_its_pip_command():
    command = [sys.executable, "-S", "-m", "benchmarks", "gpu_report"]  # without site-packages
    ended = subprocess.run(command, cwd=ROOT, env={}, capture_output=True, text=True, check=False)
    assert ended.stderr.startswith("The report needs torch 2.6 or newer")
    with (
        mock.patch.object(metadata, "version", {"torch": "2.10.0", "optree": "0.9.2", "typing-extensions": "4.12"}.get),
        pytest.raises(SystemExit, match=r"-m pip install --no-deps 'optree>=0\.14'$"),
    ):
        requirements.require_packages(installs=False)


def test_a_missing_package_is_installed_from_a_folder_of_wheels(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "planted-1.0-py3-none-any.whl", "w") as wheel:
        wheel.writestr("planted-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: planted\nVersion: 1.0\n")
        wheel.writestr("planted-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr("planted-1.0.dist-info/RECORD", "")
    monkeypatch.setattr(requirements, "SMALL_PACKAGES", {"planted": "1.0"})
    monkeypatch.setattr(requirements, "FOLDER", tmp_path / "packages")
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("PYTHONPATH", "")
    requirements.require_packages(installs=True, wheels=tmp_path)
    assert metadata.version("planted") == "1.0"
    assert os.environ["PYTHONPATH"] == str(tmp_path / "packages")


def test_the_required_releases_are_those_of_the_package():
    (listing,) = re.findall(r"(?ms)^dependencies = \[(.*?)^\]", (ROOT / "pyproject.toml").read_text())
    required = dict(re.findall(r'"([\w-]+)>=(\d+\.\d+)', listing))
    assert required == {"torch": requirements.OLDEST_TORCH, **requirements.SMALL_PACKAGES}


def test_the_device_tests_run_without_nccl_debug(tmp_path, monkeypatch):
    monkeypatch.setenv("NCCL_DEBUG", "INFO")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_it.py").write_text(
        "import os\ndef test_quiet(): assert 'NCCL_DEBUG' not in os.environ\ndef test_planted(): assert False\n"
    )
    with pytest.raises(PartError, match=r"(?s)pytest exited with code 1.*1 failed, 1 passed"):
        run_device_tests(str(tmp_path), "cpu")


def test_the_report_shows_only_variables_that_are_known_to_hold_no_secret(monkeypatch):
    for name in ("PTCOLLECT_TOKEN", "NCCL_VENDOR_AUTH", "PYTORCH_INDEX_URL"):
        monkeypatch.setenv(name, "sesame")
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    text = describe_environment("cpu")
    assert "sesame" not in text
    assert "NCCL_P2P_DISABLE=1" in text
