"""Unedited jobs under ``python -m ptcollect run``, against plain DDP and a hand-written `attach`."""

import re

import pytest
import torch

from ptcollect.foundation.torch_internals.releases import FSDP2
from tests.launcher.jobs import Pair
from tests.launcher.launches import assert_same_weights, launch_with, run_jobs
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
    **({"fsdp2": "the job uses FSDP2; .*docs/jobs.md"} if torch.__version__ >= FSDP2.release else {}),
    "single_ranks": "DDP has only one rank",
    "no_ddp": "the job has taken an optimizer step, and DistributedDataParallel has not .*docs/training.md",
}
FP16_HOOKS = ("fp16_hook", "fp16_wrapper", "fp16_builtin")
OTHER_HOOKS = ("power_sgd", "power_sgd_in_fp16")
OWN_STEPS = [3, 6, 8, 9, 12, 13]
PARAMETERS = 2 * (32 * 32 + 32)
SCALED = ("scaler", "scaler_in_float32")
SQRT8 = launch_with("sqrt8", compares=True)
UNCOMPARED = launch_with("sqrt8", compares=False)
PAIRS = [
    Pair("stock", (*LOOPS, "local_head", "dropped_wrapper", *USES_PTCOLLECT)),
    Pair("by_hand", LOOPS, by_hand="sqrt8"),
    Pair("uncompared", LOOPS, variables=[UNCOMPARED] * 2),
    Pair("dense", (*LOOPS, "local_head", "dropped_wrapper"), variables=[launch_with("dense", compares=True)] * 2),
    Pair("fp16_by_hand", SCALED, by_hand="fp16"),
    Pair("fp16", SCALED, variables=[launch_with("fp16", compares=False)] * 2),
    Pair("compared", ("list_exact_steps", *FP16_HOOKS, *OTHER_HOOKS), variables=[SQRT8] * 2),
    # A process says each of these things only once.
    *(Pair("compared", [name], variables=[SQRT8] * 2) for name in ("five_steps", "twelve_steps", *UNUSED)),
    Pair("missing", ["only_construct"], variables=[SQRT8, {}]),
    Pair("different", ["only_construct"], variables=[SQRT8, UNCOMPARED]),
]


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    return run_jobs(tmp_path_factory.mktemp("jobs"), PAIRS)


@pytest.fixture
def compared(outcomes):
    return outcomes["compared"]


def test_without_the_comparison_every_loop_has_the_bits_of_a_hand_written_attach(outcomes):
    uncompared, by_hand, stock = outcomes["uncompared"], outcomes["by_hand"], outcomes["stock"]
    for name in LOOPS:
        print(name)
        assert_same_weights(uncompared[name], by_hand[name])
        assert not torch.equal(uncompared[name].results[0], stock[name].results[0])
        assert uncompared[name].lines
        assert all(re.fullmatch("sqrt8 averages .* DDP's all-reduce", line) for line in uncompared[name].lines)


def test_the_comparison_of_an_exact_pipeline_leaves_every_loop_the_bits_of_plain_ddp(outcomes):
    for name, outcome in outcomes["dense"].items():
        print(name)
        assert_same_weights(outcome, outcomes["stock"][name])
        last = "dense is not compared" if name == "uneven_inputs_by_active_ranks" else "ratio "
        assert [line for line in outcome.lines if line.startswith(last)] == outcome.lines[-1:]
    assert all("16.9 kB per rank" in line for line in outcomes["dense"]["two_modules"].lines[2:4])


def test_a_pipeline_that_needs_the_loss_scale_gets_the_jobs_scaler(outcomes):
    for name in SCALED:
        assert_same_weights(outcomes["fp16"][name], outcomes["fp16_by_hand"][name])


def test_the_job_alternates_early_then_keeps_the_pipeline_and_reports(compared):
    outcome = compared["list_exact_steps"]
    assert outcome.results == [OWN_STEPS] * 2
    start, own, ours, advice = outcome.lines
    assert start.startswith(f"sqrt8 averages the gradients of Sequential ({PARAMETERS:,} parameters) over 2 ranks")
    times = r"[\d.]+ \w+ per step \([\d.]+ \w+ to [\d.]+ \w+\)"
    assert re.fullmatch(rf"DDP's all-reduce: {times}, {4 * PARAMETERS / 1000:.3g} kB per rank", own)
    sent = re.fullmatch(rf"sqrt8: {times}, ([\d.]+) kB per rank", ours)[1]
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
        assert re.fullmatch(rf"torch's fp16 hook: .* {2 * PARAMETERS / 1000:.3g} kB per rank", compared[name].lines[1])


def test_another_hook_is_refused(compared):
    for name in OTHER_HOOKS:
        for result in compared[name].results:
            assert re.match(r"PipelineError: .* expected no communication hook.* got \S+_hook\. .* switch", result)


def test_one_line_says_why_the_pipeline_is_not_used(compared, outcomes):
    for name, reason in UNUSED.items():
        (line,) = compared[name].lines
        assert re.match(f"sqrt8 is not used: {reason}", line)
    for name in USES_PTCOLLECT:
        assert_same_weights(compared[name], outcomes["stock"][name])


def test_a_rank_that_was_started_without_the_command_is_named(outcomes):
    error = outcomes["missing"]["only_construct"].results[0]
    assert re.match("PipelineError: .* rank 1 did not start under it.* put the same command .* on every node", error)


def test_ranks_with_different_options_raise(outcomes):
    for error in outcomes["different"]["only_construct"].results:
        assert re.match("PipelineError: .* expected the same settings on all ranks.* with --no-compare", error)
