"""A step that was taken for a skip is taken back when the loop proves to have repeated it."""

import itertools
import warnings
from functools import partial

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import ptcollect as pc
from ptcollect.integrations.parts import load_parts, save_part
from tests.adapters import layouts
from tests.adapters.replicas import (
    OUTER_LR,
    Reference,
    assert_close,
    assert_equal_on_ranks,
    build_sgd,
    compute_loss,
    train,
)
from tests.adapters.skips import log, start_run, take_guarded_step
from tests.support.ranks import in_turn, on_ranks


def train_until(model, optimizer, steps, rank, bad, after_step=lambda step: None):
    """Count only successful steps. The gradient of `rank` is NaN in its iterations `bad[rank]`."""
    step = 0
    for iteration in itertools.count():
        optimizer.zero_grad()
        loss = compute_loss(model, iteration, rank) * (torch.nan if iteration in bad.get(rank, ()) else 1)
        loss.backward()
        if loss.isfinite():
            optimizer.step()
            step += 1
            after_step(step)
        if step == steps:
            return


REPEATS = {"once": {1: [1]}, "round": {1: [3]}, "twice": {1: [1, 5]}, "both": {0: [2], 1: [0, 1]}}


@on_ranks(2, when=REPEATS, steps=(6, 7, 8), end=("finish", "state_dict"), layout=in_turn(["plain", "ddp"]))
def test_a_loop_that_counts_only_successful_steps_ends_in_step(rank, n, when, steps, end, layout):
    model, optimizer, handle = start_run(layout)
    train_until(model, optimizer, steps, rank, REPEATS[when])
    getattr(handle, end)()
    handle.finish()
    assert_equal_on_ranks(model)
    handle.state_dict()
    assert handle.state["step"] == steps + (when == "both")  # a skip that all ranks have had stays counted


@on_ranks(2)
def test_a_rank_that_stops_early_after_another_has_skipped_is_still_reported(rank, n):
    model, optimizer, handle = start_run()
    function = partial(take_guarded_step, bad={1: [1]})
    train(model, optimizer, range(7), function)
    with pytest.raises(pc.TreeMismatchError, match="same number of optimizer steps"):
        train(model, optimizer, range(7, 12), function) if rank else handle.finish()


@on_ranks(4, layout=("hsdp", "nodes"), steps=(6, 7))
def test_sharded_replicas_that_count_only_successful_steps_end_in_step(rank, n, layout, steps):
    model, optimizer, handle = start_run(layout)
    train_until(model, optimizer, steps, rank, {2: [1], 3: [1]})
    handle.finish()
    handle.state_dict()
    assert handle.state["step"] == steps
    assert_equal_on_ranks(model)


@on_ranks(2, bad=([7], [7, 8], [5, 8]), every=(1, 4))
def test_a_step_that_is_repeated_after_its_round_has_run_counts_once(rank, n, bad, every):
    model, optimizer, handle = start_run(every=every)
    train_until(model, optimizer, 16, rank, {1: bad}, lambda step: log())
    assert handle.state["step"] == 16
    assert_equal_on_ranks(model)


@on_ranks(2, bad=(0, 6), index=(0, 1))
def test_a_micro_batch_that_was_taken_for_a_step_is_taken_back(rank, n, bad, index):
    """It is dropped in the first step, or right after a short one."""

    def take_logged_step(model, optimizer, step, rank, log=lambda: None):
        for each in range(1 if step == 5 else 3):
            is_bad = (step, each, rank) == (bad, index, 1)
            (compute_loss(model, step + each, rank) * (torch.nan if is_bad else 1)).backward()
            if is_bad:
                optimizer.zero_grad()
        optimizer.step()
        optimizer.zero_grad()
        if step % 5 == 4:
            log()

    model, optimizer, handle = start_run(every=5)
    train(model, optimizer, range(12), partial(take_logged_step, log=log))
    assert handle.state["step"] == 12
    assert_close(model, Reference(n, 5, OUTER_LR).train(range(12), take_logged_step).models[rank])


@on_ranks(2, bad=([0], [1], [2], [0, 2]))
def test_a_step_that_is_repeated_before_the_loop_is_known_counts_once(rank, n, bad):
    model, optimizer, handle = start_run(every=5)
    train_until(model, optimizer, 10, rank, {1: bad}, lambda step: log())
    assert handle.state["step"] == 10
    assert_equal_on_ranks(model)


@on_ranks(2)
def test_a_skip_stays_counted_if_a_later_step_has_more_passes(rank, n):
    def function(model, optimizer, step, rank):
        take_guarded_step(model, optimizer, step, rank, {1: [5]}, passes=2 if step % 4 == 3 else 1)

    model, optimizer, _ = start_run()
    train(model, optimizer, range(12), function)
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(12), function).models[rank])


@on_ranks(2, steps=(10, 11, 12, 13, 15), end=in_turn(["finish", "state_dict"]))
def test_a_fragment_that_was_sent_a_step_early_is_taken_back(rank, n, steps, end):
    model = layouts.build("plain")
    optimizer = build_sgd(model)
    handle = pc.attach(pc.chain(pc.streaming_diloco(8, fragments=2, delay=2), pc.ring_reduce()), model, optimizer)
    train_until(model, optimizer, steps, rank, {1: [1]})
    getattr(handle, end)()
    handle.state_dict()
    assert handle.state["step"] == steps + (steps == 13)  # step 13 applies a fragment, which cannot be undone
    train(model, optimizer, range(handle.state["step"], 24))
    assert handle.state["step"] == 24
    handle.finish()
    assert_equal_on_ranks(model)


@on_ranks(2, how=("dcp", "parts"))
def test_parts_that_were_saved_a_repeated_step_apart_resume_in_step(rank, n, how, tmp_path):
    model, optimizer, handle = start_run()
    train_until(model, optimizer, 6, rank, {1: [1]})
    weights = [param.detach().clone() for param in model.parameters()]
    if how == "dcp":
        dcp.save({"sync": handle.state_dict(gather=False)}, checkpoint_id=tmp_path)
    else:
        save_part(handle, tmp_path)
    dist.barrier()
    model, optimizer, resumed = start_run()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        dcp.load({"sync": resumed}, checkpoint_id=tmp_path) if how == "dcp" else load_parts(resumed, tmp_path)
    said = torch.tensor([sum("local steps [6, 7]" in str(each.message) for each in caught)])
    dist.all_reduce(said)
    assert said >= 1
    assert all(map(torch.equal, model.parameters(), weights))
    train(model, optimizer, range(resumed.state["step"], 12))
    assert_equal_on_ranks(model)


@on_ranks(4, layout=("hsdp", "nodes"))
def test_a_replica_is_not_put_together_from_two_saves(rank, n, layout, tmp_path):
    model, optimizer, handle = start_run(layout, every=8)
    train(model, optimizer, range(2))
    save_part(handle, tmp_path)
    train(model, optimizer, range(2, 5))
    if rank != 1:
        save_part(handle, tmp_path)
    dist.barrier()
    with pytest.raises(pc.PipelineError, match="is of step"):
        load_parts(handle, tmp_path)
    handle.finish()


@on_ranks(2, order=("log, save", "save, log", "log, evaluate", "evaluate, log"), bad=(4, 6))
def test_a_repeated_step_in_a_loop_that_pauses_in_every_step(rank, n, order, bad):
    def evaluate():
        with handle.averaged():
            pass

    def pause_and_log(step):
        for name in order.split(", "):
            {"log": log, "save": handle.state_dict, "evaluate": evaluate}[name]()

    model, optimizer, handle = start_run(every=8)
    train_until(model, optimizer, 16, rank, {1: [bad]}, pause_and_log)
    expected, expected_optimizer, _ = start_run(every=8)
    train(expected, expected_optimizer, [step for step in range(16 + rank) if (rank, step) != (1, bad)])
    assert_close(model, expected, atol=0)


@on_ranks(2, bad=(5, 6), layout=in_turn(["plain", "ddp"]))
def test_a_repeated_step_after_an_evaluation_that_does_not_log(rank, n, bad, layout):
    def evaluate_or_log(step):
        if step == 5:
            with handle.averaged():
                pass
        else:
            log()

    model, optimizer, handle = start_run(layout, every=8)
    train_until(model, optimizer, 16, rank, {1: [bad]}, evaluate_or_log)
    expected, expected_optimizer, _ = start_run(every=8)
    train(expected, expected_optimizer, [step for step in range(16 + rank) if (rank, step) != (1, bad)])
    assert_close(model, expected, atol=0)


@on_ranks(2)
def test_a_step_that_all_ranks_repeat_after_a_checkpoint_counts_once(rank, n):
    model, optimizer, handle = start_run(every=8)
    for step in range(9):
        for factor in (torch.nan, 1) if step == 5 else (1,):
            if step == 5:
                handle.state_dict()
            optimizer.zero_grad()
            (compute_loss(model, step, rank) * factor).backward()
        optimizer.step()
        log()
    assert handle.state["step"] == 9
    assert_close(model, Reference(n, 8, OUTER_LR).train(range(9)).models[rank])
