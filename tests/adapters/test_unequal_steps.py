"""Under a parameter pipeline, a round waits for the rank that has skipped steps, whatever the loop does meanwhile."""

import itertools
import os
import threading
import time
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from ptcollect.interpreters.runtime import notices
from ptcollect.interpreters.runtime.process_groups import Members
from ptcollect.interpreters.runtime.store_barriers import StoreBarriers
from tests.adapters import layouts
from tests.adapters.replicas import (
    MEAN,
    OUTER_LR,
    Reference,
    assert_close,
    assert_equal_on_ranks,
    build_diloco,
    build_model,
    build_sgd,
    compute_loss,
    flatten,
    train,
)
from tests.adapters.skips import log, start_run, take_guarded_step, train_reference
from tests.support.gates import hasten_notices
from tests.support.ranks import in_turn, on_ranks

# The bad iterations of each rank, and the iterations after which rounds of 4 steps run in a loop of 12 that logs. A
# round that is still due after the last one runs in finish().
SKIPS = {
    "none": ({}, (3, 7, 11)),
    "first": ({1: [0]}, (4, 8)),
    "round": ({1: [3]}, (4, 8)),
    "last": ({1: [11]}, (3, 7, 11)),
    "in a row": ({0: [2, 3, 4]}, (6, 10)),
    "both": ({0: [1], 1: [5]}, (4, 9)),
    "together": ({0: [2], 1: [2]}, (4, 8)),
}
DELAYED = pc.chain(pc.streaming_diloco(4, fragments=2, delay=1), MEAN)
GOSSIP = pc.chain(pc.local_sgd(4), pc.gossip_avg(pc.topologies.ring()))


def check_guarded_loop(n, when, after, layout="plain"):
    bad, rounds_after = SKIPS[when]
    model, optimizer, handle = start_run(layout)
    train(model, optimizer, range(12), partial(take_guarded_step, bad=bad, after=after))
    handle.finish()
    assert_close(model, train_reference(n, 12, bad, rounds_after).models[0])
    assert_equal_on_ranks(model)


@on_ranks(2, 3, when=SKIPS, layout=in_turn(["plain", "ddp"]))
def test_a_round_is_postponed_while_the_late_rank_is_in_a_collective(rank, n, when, layout):
    with hasten_notices():
        check_guarded_loop(n, when, log, layout)


@on_ranks(2)
def test_the_same_at_the_usual_pace_of_notices(rank, n):
    check_guarded_loop(n, "round", log)


@on_ranks(3, how=("ptcollect", "after a send", "subgroup"))
def test_other_collectives_are_proof_too(rank, n, how):
    pair = dist.new_group([0, 1])  # rank 2 stays at the round meanwhile, and takes no further step
    for _ in range(3 if how == "after a send" and rank != 1 else 0):  # gloo's sequence numbers then differ
        dist.send(torch.ones(1), 0) if rank else dist.recv(torch.ones(1), 2)
    after = {
        "ptcollect": lambda: pc.ring_reduce()(torch.ones(1)),
        "after a send": log,
        "subgroup": lambda: rank == 2 or dist.barrier(pair),
    }[how]
    with hasten_notices():
        if how != "subgroup":
            check_guarded_loop(n, "round", after)
            return
        model, optimizer, handle = start_run()
        train(model, optimizer, range(12), partial(take_guarded_step, bad={1: [3]}, after=after))
        handle.finish()
    assert_equal_on_ranks(model)


@on_ranks(2)
def test_a_collective_that_the_recorder_has_dropped(rank, n):
    rare = dist.new_group()
    dist.barrier(rare)
    with hasten_notices():
        model, optimizer, _ = start_run()
        for _ in range(2100):
            log()
        train(model, optimizer, range(4), partial(take_guarded_step, bad={1: [1]}))
        dist.barrier(rare)
        train(model, optimizer, range(4, 5))
    assert_equal_on_ranks(model)


@on_ranks(2, how=("recv", "monitored"), when=in_turn(["round", "first"]))
def test_a_wait_that_torch_does_not_record(rank, n, how, when):
    def exchange():
        dist.send(torch.ones(1), 0) if rank else dist.recv(torch.ones(1), 1)
        dist.recv(torch.ones(1), 0) if rank else dist.send(torch.ones(1), 1)

    with layouts.record_warnings() as texts:
        check_guarded_loop(n, when, exchange if how == "recv" else dist.monitored_barrier)
    assert ["the result depends on timing" in text for text in texts] == [True] * (rank == 0)


@on_ranks(2)
def test_a_wait_in_the_store_itself(rank, n):
    """The late rank blocks its connection to a TCPStore, as in ``new_group``."""
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    dist.broadcast_object_list(port := [server.port])
    store, keys = dist.TCPStore("127.0.0.1", port[0]), itertools.count()

    def wait_in_store():
        store.set(f"{rank}/{(key := next(keys))}", "")
        store.wait([f"{1 - rank}/{key}"])

    with mock.patch.object(Members, "store", store), layouts.record_warnings():
        check_guarded_loop(n, "round", wait_in_store)
    dist.barrier()


@on_ranks(2, pause=("between steps", "before a step", "in another thread"))
def test_a_slow_rank_that_drops_nothing_postpones_no_round(rank, n, pause):
    group, threads = dist.new_group(), []

    def take_slow_step(model, optimizer, step, rank):
        is_slow = (rank, step) == (1, 3)
        if step == 3 and pause == "in another thread":  # as an asynchronous save, which rank 0 joins late
            threads.append(threading.Timer(0.6 * (rank == 0), dist.barrier, [group]))
            threads[0].start()
        time.sleep(0.5 * (is_slow and pause != "before a step"))
        model.zero_grad()
        compute_loss(model, step, rank).backward()
        time.sleep(0.5 * (is_slow and pause == "before a step"))
        optimizer.step()

    with hasten_notices(), mock.patch.object(notices, "_STILL_LOOKS", 2):
        model, optimizer, _ = start_run()
        train(model, optimizer, range(8), take_slow_step)
    for thread in threads:
        thread.join()
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(8)).models[rank])


@on_ranks(2)
def test_finish_waits_for_a_rank_that_has_skipped_and_is_slow(rank, n):
    with hasten_notices(), mock.patch.object(notices, "_STILL_LOOKS", 2), layouts.record_warnings():
        model, optimizer, handle = start_run()
        train(model, optimizer, range(8), partial(take_guarded_step, bad={1: [6]}))
        time.sleep(0.6 * rank)
        handle.finish()
    assert_close(model, train_reference(n, 8, {1: [6]}, (3, 7)).models[0])


@on_ranks(2)
def test_a_pass_that_was_dropped_before_the_last_round_postpones_no_round(rank, n):
    with hasten_notices():
        model, optimizer, _ = start_run()
        if rank:
            compute_loss(model, 0, rank).backward()
        train(model, optimizer, range(7))
        with mock.patch.object(notices, "_STILL_LOOKS", 2):
            time.sleep(0.6 * rank)
            train(model, optimizer, range(7, 8))
    assert_close(model, Reference(n, 4, OUTER_LR).train(range(8)).models[rank])


@on_ranks(2, logs=(False, True), every=(1, 4))
def test_a_loop_that_repeats_a_skipped_step_keeps_its_rounds(rank, n, logs, every):
    def repeat_until_finite(model, optimizer, step, rank, after=lambda: None):
        if rank and step in (1, 3):
            take_guarded_step(model, optimizer, step, rank, {1: [step]})
        take_guarded_step(model, optimizer, step, rank, {}, after)

    with hasten_notices():
        model, optimizer, _ = start_run(pipeline=build_diloco(every))
        train(model, optimizer, range(8), partial(repeat_until_finite, after=log if logs else lambda: None))
        dist.barrier()
    assert_close(model, Reference(n, every, OUTER_LR).train(range(8)).models[rank])


@on_ranks(2)
def test_a_step_that_the_scaler_skips_counts(rank, n):
    model, optimizer, handle = start_run(loss_scale=(scaler := torch.amp.GradScaler("cpu", init_scale=1.0)).get_scale)
    for step in range(8):
        optimizer.zero_grad()
        scaler.scale(compute_loss(model, step, rank) * (torch.inf if (rank, step) == (1, 3) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert handle.state["step"] == 8
    assert_close(model, train_reference(n, 8, {1: [3]}, (3, 7)).models[0])


@on_ranks(2, lacking=(1, 2, 7))
def test_finish_runs_the_round_that_a_rank_without_data_has_not_reached(rank, n, lacking):
    model, optimizer, handle = start_run()
    train(model, optimizer, range(12 - lacking * rank))
    handle.finish()
    rounds_after = (3, 7, 11) if lacking < 4 else (3, 11)
    assert handle.state["step"] == 4 * len(rounds_after)
    assert_close(model, train_reference(n, 12, {1: range(12 - lacking, 12)}, rounds_after).models[0])


@on_ranks(2, call=("state_dict", "averaged"))
def test_a_save_or_an_evaluation_before_finish_keeps_the_round_that_is_due(rank, n, call):
    model, optimizer, handle = start_run()
    train(model, optimizer, range(8), partial(take_guarded_step, bad={1: [6]}))
    if call == "state_dict":
        handle.state_dict()
    else:
        with handle.averaged():
            pass
    handle.finish()
    assert_close(model, train_reference(n, 8, {1: [6]}, (3, 7)).models[0])


@on_ranks(4, layout=("hsdp", "nodes"), group=("world", "one shard"))
def test_the_ranks_of_a_replica_postpone_a_round_together(rank, n, layout, group):
    def take_replica_step(model, optimizer, step, replica, bad):
        """A replica's gradient is the mean of its two ranks'."""
        optimizer.zero_grad()
        ((compute_loss(model, step, 2 * replica) + compute_loss(model, step, 2 * replica + 1)) / 2).backward()
        if step not in bad.get(replica, ()):
            optimizer.step()

    pair = dist.new_group([0, 2])
    after = log if group == "world" else lambda: rank % 2 or dist.barrier(pair)
    with hasten_notices():
        model, optimizer, handle = start_run(layout)
        train(model, optimizer, range(10), partial(take_guarded_step, bad={2: [2], 3: [2]}, after=after))
        handle.finish()
    assert_close(model, train_reference(2, 10, {1: [2]}, (4, 8), take_replica_step).models[0])


@on_ranks(3, kind=("delayed", "gossip", "unchecked gossip"), bad=([5], [4, 5, 6]), logs=(True, False))
def test_delayed_rounds_and_gossip_end_with_equal_replicas(rank, n, kind, bad, logs):
    def run(slow_rank):
        def after():
            time.sleep(0.1 * (rank == slow_rank))
            if logs:
                log()

        check = "off" if kind == "unchecked gossip" else "every_step"
        model, optimizer, handle = start_run(pipeline=DELAYED if kind == "delayed" else GOSSIP, check=check)
        train(model, optimizer, range(12), partial(take_guarded_step, bad={2: bad}, after=after))
        handle.finish()
        return model

    if kind == "unchecked gossip" and not logs:  # no rank waits at the gate, so all must reach the same rounds
        bad = []
    with hasten_notices():
        models = run(slow_rank=0), run(slow_rank=2)
    assert_equal_on_ranks(models[0])
    assert_close(*models, atol=0)


@on_ranks(2, extra=("first round", "buffers", "optimizer state", "mesh"), late=(2, 3))
def test_a_delayed_round_that_exchanges_more_on_arrival_is_postponed_too(rank, n, extra, late):
    model, pipeline, options = build_model(), DELAYED, {}
    if extra == "buffers":
        model.append(torch.nn.BatchNorm1d(4))
    elif extra == "optimizer state":
        options = {"optimizer_state": ["momentum_buffer"]}
    elif extra == "mesh":
        options = {"group": init_device_mesh("cpu", (2, 1), mesh_dim_names=("node", "local"))}
        pipeline = pc.chain(pc.streaming_diloco(4, fragments=2, delay=1), pc.ring_reduce(axis="node"))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    with hasten_notices():
        handle = pc.attach(pipeline, model, optimizer, **options)
        bad = {1: [late if extra == "first round" else late + 4]}
        train(model, optimizer, range(12), partial(take_guarded_step, bad=bad, after=log))
        handle.finish()
    assert_equal_on_ranks(model)


@on_ranks(4, kind=("delayed", "gossip"))
def test_a_straggler_holds_up_no_rank_that_does_not_need_it(rank, n, kind, tmp_path):
    """Rank 2 starts only when rank 0 has sent a fragment and gone on, or has finished a round with its neighbors."""
    delayed = pc.chain(pc.streaming_diloco(4, fragments=1, delay=3), MEAN)
    steps = 6 if kind == "delayed" else 4
    model, optimizer, handle = start_run(pipeline=delayed if kind == "delayed" else GOSSIP, check="off")
    while rank == 2 and not (tmp_path / "ahead").exists():
        time.sleep(0.01)
    train(model, optimizer, range(steps))
    if rank == 0:
        (tmp_path / "ahead").touch()
    train(model, optimizer, range(steps, 8))
    handle.finish()
    assert_equal_on_ranks(model)


@on_ranks(2)
def test_the_rounds_of_two_handles_do_not_cross(rank, n):
    model = build_model()
    parts = [(part, build_sgd(part)) for part in (model[:2], model[2:])]
    handles = [pc.attach(build_diloco(4), *part) for part in parts]
    for step in range(8):
        model.zero_grad()
        compute_loss(model, step, rank).backward()
        for index, (_, optimizer) in enumerate(parts):
            if (rank, step, index) != (1, 2, 0):
                optimizer.step()
    for handle in handles:
        handle.finish()
    assert_equal_on_ranks(model)


@on_ranks(2, logs=(False, True))
def test_a_round_restores_a_rank_whose_weights_hold_nan(rank, n, logs):
    with hasten_notices():
        model, optimizer, handle = start_run(pipeline=pc.chain(pc.diloco(4), pc.skip_nonfinite(zeros=True), MEAN))
        for step in range(16):
            if (rank, step) == (1, 5):
                model[0].weight.data.fill_(torch.nan)
            take_guarded_step(model, optimizer, step, rank, {}, log if logs else lambda: None)
        assert flatten(model).isfinite().all()
        handle.finish()
    assert_equal_on_ranks(model)


@on_ranks(2)
def test_the_samples_of_postponed_steps_count_in_their_round(rank, n):
    """Rank 0 takes five steps of weight 1, and rank 1 four of weight 3."""
    with hasten_notices():
        model, optimizer, _ = start_run(pipeline=pc.chain(pc.local_sgd(4), MEAN), weight=lambda: 1 + 2 * rank)
        train(model, optimizer, range(5), partial(take_guarded_step, bad={1: [1]}, after=log))
    own = Reference(n, every=9).train(range(5), partial(take_guarded_step, bad={1: [1]})).models
    assert_close(model, [(5 * flatten(own[0]) + 12 * flatten(own[1])) / 17])


@on_ranks(2)
def test_a_rank_that_stays_away_is_reported_once(rank, n):
    with hasten_notices(), layouts.record_warnings() as texts:
        model, optimizer, handle = start_run()
        train(model, optimizer, range(30 if rank else 2))
        dist.barrier()
        handle.finish()
    assert ["postponed by 17 steps, because another rank is in a collective" in text for text in texts] == [True] * rank
    assert_equal_on_ranks(model)


@on_ranks(2, call=("finish", "state_dict"))
def test_a_rank_that_stops_a_round_too_early_gets_an_error(rank, n, call):
    model, optimizer, handle = start_run()
    with pytest.raises(pc.TreeMismatchError, match="about the same number of optimizer steps"):
        train(model, optimizer, range(30)) if rank else getattr(handle, call)()


@on_ranks(2)
def test_weights_that_are_edited_after_a_skipped_first_step_get_advice_that_works(rank, n):
    def take_clipped_step(model, optimizer, step, rank, follows_advice=False):
        if (rank, step) != (1, 0):
            compute_loss(model, step, rank).backward()
        if (rank, step) != (1, 0) or follows_advice:
            optimizer.step()
        optimizer.zero_grad()
        model[0].weight.data.clamp_(-0.1, 0.1)

    model, optimizer, _ = start_run()
    with pytest.raises(pc.TreeMismatchError, match=r"call optimizer.zero_grad\(\) and optimizer.step\(\) in place"):
        train(model, optimizer, range(5), take_clipped_step)
    model, optimizer, _ = start_run()
    train(model, optimizer, range(4), partial(take_clipped_step, follows_advice=True))
    assert_equal_on_ranks(model)


@on_ranks(2)
def test_a_run_may_end_on_a_round_that_one_rank_does_not_reach(rank, n):
    model, optimizer, handle = start_run()
    with layouts.record_warnings() as texts:
        train(model, optimizer, range(8), partial(take_guarded_step, bad={1: [5]}))
        handle.remove()
    assert ["that the ranks have not averaged" in text for text in texts] == [True]


@pytest.mark.usefixtures("_both_transports")
@on_ranks(3, ends={2: 9})
def test_a_dead_rank_is_noticed_at_the_round(rank, n):
    model, optimizer, _ = start_run()
    train(model, optimizer, range(5))
    if rank == 2:
        os._exit(9)
    with pytest.raises(pc.PeerLostError, match=r"may have exited|failed"):
        train(model, optimizer, range(5, 8))


@on_ranks(2)
def test_nothing_is_sent_between_rounds(rank, n):
    model, optimizer, handle = start_run(pipeline=build_diloco(50))
    with pc.traffic() as sent, mock.patch.object(StoreBarriers, "arrive") as arrive:
        train(model, optimizer, range(49), partial(take_guarded_step, bad={1: [3, 9]}))
    assert (sent.messages, arrive.call_count) == (0, 0)
    handle.finish()
