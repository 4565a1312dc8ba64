"""On gloo, a loop that catches an error of a call continues its rounds.

`PTCOLLECT_CAUGHT_ERRORS=200` draws more programs.
"""

import os
import random
import threading
from contextlib import suppress
from datetime import timedelta
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.adapters.replicas import assert_equal_on_ranks, build_model, build_sgd, compute_loss, train
from tests.support.ranks import on_ranks

EVERY, STEPS = 4, 32
SEEDS = range(int(os.environ.get("PTCOLLECT_CAUGHT_ERRORS", "5")))
STAGES = {
    "plain": pc.diloco(EVERY),
    "delayed": pc.streaming_diloco(EVERY, fragments=1, delay=2),
    "streaming": pc.streaming_diloco(EVERY, fragments=2, delay=1),
}


PLACES = ("before the log", "after the log", "before the mean", "after the mean", "after the outer step")


class Fault(NamedTuple):
    """One error on some `ranks`, when the program first gets to `place` from `step` on."""

    place: str
    step: int
    ranks: list[int]
    logs_in_every_step: bool


def draw_fault(seed, n):
    rng = random.Random(seed)
    ranks = rng.sample(range(n), rng.choice([1, 1, n]))
    return Fault(PLACES[seed % len(PLACES)], rng.randrange(3 * EVERY), ranks, rng.random() < 0.25)


def run_with_fault(rank, stage, fault, group):
    """Return the model, its handle, and the errors of the steps that have raised."""
    armed = []

    def fail(place, tree):
        if place == fault.place and armed and armed.pop():
            raise OSError("the disk is full")
        return tree

    def build_mean(name):
        @pc.transform(consensus=True, leafwise=True)
        async def faulty(tree, reduce):
            return fail(f"after the {name}", await reduce(fail(f"before the {name}", tree)))

        return pc.chain(faulty(), pc.average())

    model, log, errors = build_model(), build_mean("log"), {}
    optimizer = build_sgd(model)
    last_stage = pc.stateless(lambda tree: fail("after the outer step", tree))
    handle = pc.attach(pc.chain(stage, build_mean("mean"), last_stage), model, optimizer, group=group)
    for step in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, step, rank).backward()
        if step == fault.step and rank in fault.ranks:
            armed.append(True)
        if step == fault.step or fault.logs_in_every_step:
            with suppress(OSError, pc.PeerLostError):
                log(torch.ones(1), group=group)
        try:
            optimizer.step()
        except (OSError, pc.PtcollectError) as error:
            errors[step] = repr(error)
    assert not armed
    return model, handle, errors


@on_ranks(2, 2, 3, kind=tuple(STAGES))
def test_the_rounds_go_on_after_one_caught_error(rank, n, kind):
    for seed in SEEDS:
        fault, group = draw_fault(seed, n), dist.new_group()
        model, handle, errors = run_with_fault(rank, STAGES[kind], fault, group)
        report = f"seed {seed}: {fault}, {errors}"
        # A rank that fails alone also gets the error with which its peers learn of that.
        assert len(errors) <= 2, report
        assert max(errors, default=0) < fault.step + 3 * EVERY, report
        assert handle.state["step"] >= STEPS - 3, report
        handle.finish()
        assert_equal_on_ranks(model)
        assert_equal_on_ranks(handle.state[STAGES[kind].name]["anchor"].values())
        handle.remove()
        dist.destroy_process_group(group)


@on_ranks(2)
def test_a_load_after_a_failed_round_gets_the_plain_mean(rank, n):
    armed = []

    def use_memory(tree):
        if armed and armed.pop():
            raise MemoryError("out of memory")
        return tree

    model = torch.nn.ParameterDict({"w": torch.ones(20)})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    handle = pc.attach(pc.chain(pc.diloco(EVERY), pc.stateless(use_memory), pc.average()), model, optimizer)
    model["w"].grad = torch.full((20,), 1.0 + rank)
    for _ in range(2 * EVERY - 1):
        optimizer.step()
    armed.append(True)
    with pytest.raises((MemoryError, pc.PeerLostError), match="out of memory"):
        optimizer.step()
    model.load_state_dict({"w": torch.full((20,), 10.0)})
    optimizer.step()
    torch.testing.assert_close(model["w"].detach(), torch.full((20,), 10 - 0.01 * 1.5))
    handle.remove()


@on_ranks(2)
def test_a_logged_mean_does_not_wait_for_a_delayed_round(rank, n):
    has_logged = threading.Event()

    @pc.transform(consensus=True, leafwise=True)
    async def slow_link(tree, reduce):
        assert has_logged.wait(20), "the logged mean has waited for this fragment"
        return await reduce(tree)

    model = build_model()
    optimizer = build_sgd(model)
    handle = pc.attach(pc.chain(STAGES["delayed"], slow_link(), pc.average()), model, optimizer)
    train(model, optimizer, range(EVERY))
    assert pc.average()(float(rank)) == 0.5
    has_logged.set()
    train(model, optimizer, range(EVERY, EVERY + 2))
    assert_equal_on_ranks(model)
    handle.finish()
    handle.remove()


def train_with_logs(rank, faults, skipped_steps=()):
    """Return the logged mean of each step's number, where it has not raised. `faults` has pairs of step and rank."""
    group = dist.new_group(timeout=timedelta(seconds=20))
    armed, means = [], {}

    def fail(tree):
        if armed and armed.pop():
            raise OSError("the disk is full")
        return tree

    model = build_model()
    optimizer = build_sgd(model)
    # The last stage also runs in local steps, which are then calls that send nothing.
    pipeline = pc.chain(pc.diloco(EVERY)(pc.average()), pc.stateless(fail))
    handle = pc.attach(pipeline, model, optimizer, group=group)
    for step in range(5 * EVERY):
        optimizer.zero_grad()
        compute_loss(model, step, rank).backward()
        armed[:] = [(step, rank) in faults]
        if (step, rank) not in skipped_steps:
            with suppress(OSError, pc.PtcollectError):
                optimizer.step()
        with suppress(pc.PtcollectError):
            means[step] = pc.average()(float(step), group=group)
    handle.finish()
    assert_equal_on_ranks(model)
    handle.remove()
    dist.destroy_process_group(group)
    return means


@on_ranks(2)
def test_logged_means_stay_in_step_after_two_caught_errors(rank, n):
    for faults in ({(3, 1), (13, 0)}, {(1, 1), (2, 0)}, {(1, 0), (2, 1)}, {(5, 0), (11, 0)}):
        means = train_with_logs(rank, faults)
        assert list(means.values()) == list(means), faults
        assert set(range(4 * EVERY + 1, 5 * EVERY)) <= means.keys(), faults


@on_ranks(2)
def test_a_rank_that_skips_steps_and_logs_postpones_the_round_if_local_steps_run_a_stage(rank, n):
    means = train_with_logs(rank, (), skipped_steps={(1, 1), (2, 1)})
    assert means == {step: step for step in range(5 * EVERY)}
