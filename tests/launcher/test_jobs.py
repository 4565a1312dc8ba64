"""Unedited jobs under ``python -m ptcollect run``, against plain DDP and a hand-written `attach`."""

import re
import socket

import pytest
import torch

from tests.launcher.launches import ENVIRONMENT, assert_same_weights, run_jobs, under_launcher
from tests.support import scripts
from tests.support.platforms import needs_posix

pytestmark = needs_posix

LOOPS = (
    "plain",
    "accumulation",
    "scaler",
    "two_modules",
    "compiled",
    "resume",
    "unused_parameters",
    "static_graph",
    "sparse",
    "uneven_inputs",
    "uneven_inputs_by_active_ranks",
    "no_inputs_on_one_rank",
    "subclass",
    "second_wrapper",
    "replicated",
)
USES_PTCOLLECT = ("own_attach", "own_diloco", "own_hook")
UNUSED = {
    **dict.fromkeys(USES_PTCOLLECT, "the job uses ptcollect itself; .*docs/jobs.md"),
    "fsdp2": "the job uses FSDP2; .*docs/jobs.md",
    "single_ranks": "DDP has only one rank",
    "no_ddp": "the job has taken an optimizer step, and DistributedDataParallel has not .*docs/training.md",
}
FP16_HOOKS = ("fp16_hook", "fp16_wrapper", "fp16_builtin")
OTHER_HOOKS = ("power_sgd", "power_sgd_in_fp16")
OWN_STEPS = [3, 6, 8, 9, 12, 13]
PARAMETERS = 2 * (32 * 32 + 32)


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    return run_jobs(tmp_path_factory.mktemp("stock"), (*LOOPS, "local_head", *USES_PTCOLLECT))


@pytest.fixture(scope="module")
def by_hand(tmp_path_factory):
    return run_jobs(tmp_path_factory.mktemp("by_hand"), LOOPS, by_hand="sqrt8")


@pytest.fixture(scope="module")
def uncompared(tmp_path_factory):
    return run_jobs(tmp_path_factory.mktemp("uncompared"), LOOPS, launcher=("--no-compare", "sqrt8"))


@pytest.fixture(scope="module")
def compared_exactly(tmp_path_factory):
    return run_jobs(tmp_path_factory.mktemp("compared_exactly"), (*LOOPS, "local_head"), launcher=("dense",))


@pytest.fixture(scope="module")
def compared(tmp_path_factory):
    names = ("list_exact_steps", "five_steps", "twelve_steps", *FP16_HOOKS, *OTHER_HOOKS, *UNUSED)
    return run_jobs(tmp_path_factory.mktemp("compared"), names, launcher=("sqrt8",))


def test_without_the_comparison_every_loop_has_the_bits_of_a_hand_written_attach(uncompared, by_hand, stock):
    for name in LOOPS:
        print(name)
        assert_same_weights(uncompared[name], by_hand[name])
        assert not torch.equal(uncompared[name].results[0], stock[name].results[0])
        assert uncompared[name].lines
        assert all(re.fullmatch("sqrt8 averages .* DDP's all-reduce", line) for line in uncompared[name].lines)


def test_the_comparison_of_an_exact_pipeline_leaves_every_loop_the_bits_of_plain_ddp(compared_exactly, stock):
    for name, outcome in compared_exactly.items():
        print(name)
        assert_same_weights(outcome, stock[name])
        last = "dense is not compared" if name == "uneven_inputs_by_active_ranks" else "ratio "
        assert [line for line in outcome.lines if line.startswith(last)] == outcome.lines[-1:]
    assert all("16.9 kB sent per rank" in line for line in compared_exactly["two_modules"].lines[2:4])


def test_workers_that_a_script_spawns_get_the_pipeline(by_hand, tmp_path):
    outcomes = run_jobs(tmp_path, ["plain"], launcher=("--no-compare", "sqrt8"), start="spawn")
    assert_same_weights(outcomes["plain"], by_hand["plain"])


def test_a_pipeline_that_needs_the_loss_scale_gets_the_jobs_scaler(tmp_path_factory):
    names = ("scaler", "scaler_in_float32")
    outcomes = run_jobs(tmp_path_factory.mktemp("launched"), names, launcher=("--no-compare", "fp16"))
    expected = run_jobs(tmp_path_factory.mktemp("expected"), names, by_hand="fp16")
    for name in names:
        assert_same_weights(outcomes[name], expected[name])


def test_the_job_alternates_early_then_keeps_the_pipeline_and_reports(compared):
    outcome = compared["list_exact_steps"]
    assert outcome.results == [OWN_STEPS] * 2
    start, own, ours, advice = outcome.lines
    assert start.startswith(f"sqrt8 averages the gradients of Sequential ({PARAMETERS:,} parameters) over 2 ranks")
    times = r"[\d.]+ \w+ per step \([\d.]+ \w+ to [\d.]+ \w+\)"
    assert re.fullmatch(rf"DDP's all-reduce: {times}, {4 * PARAMETERS / 1000:.3g} kB sent per rank", own)
    sent = re.fullmatch(rf"sqrt8: {times}, ([\d.]+) kB sent per rank", ours)[1]
    assert PARAMETERS < 1000 * float(sent) < 1.3 * PARAMETERS
    assert re.fullmatch(r"ratio [\d.]+: .*\.", advice)


def test_a_job_that_ends_early_reports_what_it_has(compared):
    assert compared["five_steps"].lines[1:] == [
        "the job ended in step 5, too early to compare sqrt8 with its own reduction; run it for 16 steps"
    ]
    assert compared["twelve_steps"].lines[3].startswith("ratio ")


def test_torchs_16_bit_hook_becomes_the_baseline(compared):
    for name in FP16_HOOKS:
        assert compared[name].results == [OWN_STEPS] * 2
        assert re.fullmatch(rf"torch's fp16 hook: .* {2 * PARAMETERS / 1000:.3g} kB sent.*", compared[name].lines[1])


def test_another_hook_is_refused(compared):
    for name in OTHER_HOOKS:
        for result in compared[name].results:
            assert re.match(r"PipelineError: .* expected no communication hook.* got \S+_hook\. .* switch", result)


def test_one_line_says_why_the_pipeline_is_not_used(compared, stock):
    for name, reason in UNUSED.items():
        (line,) = compared[name].lines
        assert re.match(f"sqrt8 is not used: {reason}", line)
    for name in USES_PTCOLLECT:
        assert_same_weights(compared[name], stock[name])


NODE = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo", init_method=sys.argv[1], rank=int(sys.argv[2]), world_size=2)
ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
ddp(torch.ones(2)).backward()
"""


@pytest.mark.parametrize(
    ("other", "error"),
    [
        ((), "rank 1 did not start under it.* put the same command before the job's on every node"),
        (under_launcher("--no-compare", "sqrt8"), "expected the same settings on all ranks.* with --no-compare"),
    ],
    ids=["without the command", "with other options"],
)
def test_a_node_that_was_started_differently_is_named(other, error):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"tcp://127.0.0.1:{probe.getsockname()[1]}"
    first = scripts.start(*under_launcher("sqrt8"), "-c", NODE, address, "0", **ENVIRONMENT)
    second = scripts.start(*other, "-c", NODE, address, "1", **ENVIRONMENT)
    outputs = [scripts.output_of(first), scripts.output_of(second)]
    assert re.search(f"PipelineError: .*{error}", outputs[0]), outputs
    assert (first.returncode, second.returncode) == (1, 1)
