"""Tests `plan` over a full period of local steps, its memory estimates, and when it omits convergence advice."""

from __future__ import annotations

import pickle

import pytest
import torch

import ptcollect as pc
from ptcollect.commands.plan import plan
from tests.commands.test_input import invoke

LINK = pc.Link(1e6)
SHAPES = [(256, 256)] * 32
MODEL = 4 * 32 * 256 * 256


@pytest.mark.parametrize(
    "recipe", ["diloco(6)", "local_sgd(6)", "streaming_diloco(6, delay=0, fragments=6)", "streaming_diloco(6, delay=5)"]
)
def test_a_plan_covers_a_full_period_of_local_steps(recipe):
    pipeline, tree = pc.parse(f"recipes.{recipe}"), [torch.ones(size) for size in (600, 400, 200)]
    states, sent = None, []
    for _ in range(12):
        step = pc.simulate(pipeline, [tree] * 2, states)
        states = step.states
        sent.append(step.bytes[0])
    cost = pc.plan(pipeline, tree, world=2, link=LINK, check="off")
    assert (cost.steps, cost.bytes[0]) == (6, sum(sent[6:]))
    assert cost.seconds == pytest.approx(sum(cost.stages.values()))
    assert cost.seconds - cost.stages.get("host", 0) == pytest.approx(sum(sent[6:]) / 1e6)
    assert [pc.plan(pipeline, tree, world=2, link=LINK, step=step).bytes[0] for step in range(12)] == sent


@pytest.mark.parametrize(
    ("text", "state"),
    [
        ("ring_reduce()", 0),
        ("recipes.diloco()", 2),
        ("recipes.muloco()", 3),
        ("recipes.noloco()", 2),
        ("recipes.choco()", 3),
    ],
)
def test_a_step_allocates_little_beyond_its_result_and_next_state(text, state, monkeypatch):
    monkeypatch.setattr("ptcollect.engine.call.phases.choose_window", lambda *_: 2 << 20)  # scaled down with the model
    pipeline = pc.parse(repr(pc.parse(text)).replace("bucketize()", 'bucketize("256KiB")'))
    cost = pickle.loads(pickle.dumps(pc.plan(pipeline, SHAPES, world=2, link=LINK)))
    assert cost.state_bytes == state * MODEL
    assert 0 <= cost.peak_bytes / MODEL - (state + 1) <= 0.3


def test_an_all_gather_needs_memory_for_every_rank():
    peaks = [pc.plan(each, [(1000,)], world=16, link=LINK).peak_bytes for each in (pc.all_gather_avg(), pc.broadcast())]
    assert peaks[0] >= 16 * 4000
    assert peaks[1] is None


def test_byte_counts_are_exact_for_tensor_sizes_not_divisible_by_the_world_size():
    one = pc.simulate(pc.ring_reduce(), [torch.ones(100)] * 24).bytes
    assert pc.plan(pc.ring_reduce(), [(100,)] * 100, world=24, link=LINK).bytes == [100 * each for each in one]


@pytest.mark.parametrize(("params", "world"), [("20M", 2), ("100k", 32)])
def test_time_to_loss_is_omitted_outside_the_benchmarked_model_and_world_sizes(params, world):
    output = invoke(plan, "--params", params, "--world", world, "--compute", "1ms", "--pipelines", "bf16").output
    assert "of the stock setting" in output
    assert "state plus peak" in output
    assert not [advice for advice in ("Time to loss", "one rank alone") if advice in output]
