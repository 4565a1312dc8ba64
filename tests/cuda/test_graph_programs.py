"""Tests that programs with CUDA graphs equal their eager loops bitwise, or raise where the guide says so.

PTCOLLECT_GRAPH_PROGRAMS sets the number of random programs.
"""

import os
import warnings

import pytest
import torch

import ptcollect as pc
from tests.cuda.graph_programs import DILOCO, REPLAYS, Program, draw_program, train
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins.counters import HAS_COUNTERS, read_counters
from tests.cuda.training import assert_replicas_equal
from tests.gpu.devices import reuses_ranks
from tests.support.releases import needs_fsdp2

pytestmark = reuses_ranks
PAST_FAULTS = {
    "accumulation": Program("plain", "step", micro_batches=4),
    "optimizer outside": Program("plain", "backward", has_scaler=True),
    "shapes under local steps": Program("plain", "backward", DILOCO, shapes=3, drops_batches=True),
    "pending sample": Program("plain", "step", warmup_steps=7),
    "read sample": Program("plain", "step", warmup_steps=8),
    "state beside a captured optimizer": Program("plain", "optimizer", "int8", warmup_steps=7, eager_every=7),
}


def check_refusal(program):
    warnings.filterwarnings("ignore", ".*local steps? that the ranks have not averaged")
    with pytest.raises((pc.PipelineError, RuntimeError), match="captur") as caught:
        train(program, uses_graphs=True)
    error = caught.value
    if program.way in ("hsdp", "fsdp") and "unjoined work" in str(error):  # of FSDP2's streams, after any error
        error = error.__context__
    assert isinstance(error, pc.PipelineError)
    assert "cannot be captured in a CUDA graph" in str(error)


def check_program(rank, n, program):
    torch.cuda.set_stream(torch.cuda.Stream())
    if program.is_refused:
        check_refusal(program)
        return
    expected = train(program, uses_graphs=False)
    weights = train(program, uses_graphs=True)
    assert torch.equal(weights, expected)
    assert_replicas_equal(weights)
    if HAS_COUNTERS:
        assert read_counters()["graph launches"] >= REPLAYS


def list_random_cases():
    programs = map(draw_program, range(int(os.environ.get("PTCOLLECT_GRAPH_PROGRAMS", "28"))))
    return [
        pytest.param(program, id=str(seed), marks=[needs_fsdp2] if program.way in ("hsdp", "fsdp") else [])
        for seed, program in enumerate(programs)
    ]


@pytest.mark.parametrize("program", list_random_cases())
def test_a_random_program_equals_its_eager_loop(program):
    # A refused capture can leave torch's allocator and generator in the state of a capture.
    options = {"nodes": program.nodes, "environment": EAGER, "new": program.is_refused}
    run_on_gpus(2 * program.nodes, check_program, program=program, **options)


@pytest.mark.parametrize("name", PAST_FAULTS)
def test_no_check_of_the_loop_disturbs_a_capture_or_misreads_its_replays(name):
    run_on_gpus(2, check_program, environment=EAGER, program=PAST_FAULTS[name])
