"""Tests the stand-in (emulated) GPUs: correct programs give correct values, and each injected bug is detected."""

import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from ptcollect.foundation.torch_internals.groups import get_device_backend
from tests.cuda.peak_memory import build_equal_layers, measure_peaks
from tests.cuda.process_groups import run_on_gpus
from tests.cuda.standins import findings
from tests.cuda.standins.counters import list_contexts, read_counters
from tests.cuda.training import wrap_model
from tests.gpu.devices import needs_standins

pytestmark = needs_standins("they are what is tested")
NEVER_FINISHES = {"STANDIN_LAG": "inf"}
"""Keeps device work pending. On a slow machine it could otherwise finish, and thereby order two racing accesses."""


def build_transformer():
    torch.default_generator.manual_seed(0)
    return nn.Sequential(nn.Embedding(50, 32), nn.TransformerEncoderLayer(32, 2, 64, 0.0), nn.Linear(32, 5))


def compute_loss(model, rank, device):
    tokens = torch.randint(50, (6, 4), generator=torch.Generator().manual_seed(rank))
    return model(tokens.to(device)).square().mean()


def check_gradients(rank, n, wrapper):
    reference = build_transformer().double()
    (sum(compute_loss(reference, each, "cpu") for each in range(n)) / n).backward()
    model = wrap_model(wrapper, build_transformer())
    for _ in range(3):
        model.zero_grad()
        compute_loss(model, rank, "cuda").backward()
    for param, expected in zip(model.parameters(), reference.parameters(), strict=True):
        grad = param.grad.full_tensor() if wrapper == "fsdp" else param.grad
        torch.testing.assert_close(grad.cpu().double(), expected.grad, rtol=0, atol=1e-6)
    torch.optim.AdamW(model.parameters()).step()
    assert list_contexts() == [rank]
    assert read_counters()["nccl communicators"] == 1


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_stock_ddp_and_fsdp_give_the_mean_gradient_without_emulator_errors(wrapper):
    run_on_gpus(2, check_gradients, wrapper=wrapper)


def write_in_another_stream(*, is_correct):
    side = torch.cuda.Stream()
    x = torch.ones(9, device="cuda")
    if is_correct:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.mul_(2)


def reuse_freed_memory(*, is_correct):
    side = torch.cuda.Stream()
    x = torch.ones(9, device="cuda")
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.sum()
    if is_correct:
        x.record_stream(side)
    del x
    torch.ones(9, device="cuda")


def read_result_of_collective(*, is_correct):
    x = torch.ones(9, device="cuda")
    work = dist.all_reduce(x, async_op=True)
    if is_correct:
        work.wait()
    x.sum()
    work.wait()


def check_planted_race(rank, n, program, names):
    program(is_correct=True)
    torch.cuda.synchronize()
    with findings.capture("race") as races:
        program(is_correct=False)
    torch.cuda.synchronize()
    assert any(all(name in race.text for name in names) for race in races), races
    assert races[0].stack[0].startswith("cuda/test_controls.py:")


@pytest.mark.parametrize(
    ("program", "names"),
    [
        (write_in_another_stream, ("aten::mul_", "aten::fill_ writes")),
        (reuse_freed_memory, ("aten::fill_ writes", "aten::sum reads")),
        (read_result_of_collective, ("aten::sum reads", "ncclAllReduce writes")),
    ],
    ids=["wait_stream", "record_stream", "Work.wait"],
)
def test_a_missing_stream_synchronization_is_detected_as_a_race(program, names):
    run_on_gpus(2, check_planted_race, environment=NEVER_FINISHES, program=program, names=names)


def check_pipeline_without_waits(rank, n):
    x = torch.ones(4, device="cuda")
    with findings.capture("race") as races, mock.patch.object(torch.cuda.Stream, "wait_event"):
        pc.ring_reduce().start(x).wait()
    torch.cuda.synchronize()
    assert races


def test_a_missing_event_wait_inside_ptcollect_is_detected_as_a_race():
    run_on_gpus(2, check_pipeline_without_waits, environment=NEVER_FINISHES)


def check_early_abort(rank, n):
    for waits in (True, False):
        group = dist.new_group()
        dist.all_reduce(torch.ones(9, device="cuda"), group=group)
        if waits:
            torch.cuda.synchronize()
        with findings.capture("early abort") as aborts:
            get_device_backend(group, "cuda").abort()
        assert len(aborts) == (not waits)
    torch.cuda.synchronize()


def test_aborting_a_group_with_unfinished_collectives_is_detected():
    run_on_gpus(1, check_early_abort, environment=NEVER_FINISHES)


def use_gpu_0(rank, n):
    torch.ones(1, device="cuda:0")


def race_on_rank_1(rank, n):
    write_in_another_stream(is_correct=rank != 1)


@pytest.mark.parametrize(
    ("function", "backend", "message"),
    [
        (race_on_rank_1, "nccl", "rank 1: race: aten::mul_"),
        (use_gpu_0, "nccl", "rank 1: stray context: device 0"),
        (use_gpu_0, None, r"rank 1 has contexts on GPUs \[0\]"),
    ],
)
def test_run_on_gpus_fails_on_a_stream_race_or_a_cuda_context_on_the_wrong_gpu(function, backend, message, tmp_path):
    environment = NEVER_FINISHES | {"STANDIN_LOG": str(tmp_path / "findings")}
    with pytest.raises(pytest.fail.Exception, match=message):
        run_on_gpus(2, function, backend=backend, environment=environment)


SILENT_RACE = """
import subprocess, sys

def test_race():
    code = "import torch; x = torch.ones(9).cuda(); torch.cuda.set_stream(torch.cuda.Stream()); x.add_(1);"
    code += "torch.cuda.set_stream(torch.cuda.Stream()); x.mul_(2)"
    subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
"""


def test_a_race_in_a_subprocess_fails_the_test_even_if_its_output_is_discarded(tmp_path):
    (tmp_path / "test_race.py").write_text(SILENT_RACE)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "test_race.py"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert run.returncode == pytest.ExitCode.TESTS_FAILED, run.stdout + run.stderr
    assert "race: aten::mul_" in run.stdout


@pytest.mark.parametrize(
    ("code", "exit_code"),
    [("pass", 0), ("raise SystemExit(5)", 5), ("import os; print(file=open(os.environ['STANDIN_LOG'], 'a'))", 3)],
)
def test_the_launcher_fails_if_python_fails_or_the_emulator_logs_a_problem(code, exit_code):
    command = [Path(findings.__file__).with_name("run"), "-c", code]
    assert subprocess.run(command, check=False).returncode == exit_code


def check_rules_of_cuda(rank, n):
    x = torch.ones(3, device="cuda")
    with pytest.raises(RuntimeError, match="Expected all tensors to be on the same device"):
        x + torch.ones(3)
    with pytest.raises(RuntimeError, match="not implemented for 'Float8_e4m3fn'"):  # newer releases raise a subclass
        x.view(torch.uint8).view(torch.float8_e4m3fn).abs().cumsum(0)
    assert torch.empty(2**20, device="cuda").cpu().isnan().all()
    with findings.capture("host wait") as waits:
        total = x.sum()
        assert not waits
        assert total.item() == 3
    assert len(waits) == 1


def test_emulated_gpus_run_torchs_cuda_checks_and_fill_new_memory_with_nan():
    run_on_gpus(1, check_rules_of_cuda, backend=None)


def test_the_peak_of_stock_ddp_is_its_weights_gradients_and_buckets():
    assert measure_peaks(build_equal_layers, "ddp", None)[-1] == pytest.approx(3, abs=0.03)  # a layer is 0.025
