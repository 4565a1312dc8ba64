"""A long wait is logged with the ranks that are missing, and a timeout names its likely cause."""

import logging
import threading
import time
from contextlib import contextmanager
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed import driver as watchdog
from ptcollect.engine.distributed import stalls
from ptcollect.engine.distributed.stalls import Status, describe_missing
from ptcollect.foundation.torch_internals.groups import get_options, get_store
from tests.adapters.replicas import MEAN, build_diloco, build_model, build_sgd, compute_loss, train
from tests.support.ranks import on_ranks

STORE_PATIENCE = timedelta(seconds=120)


@contextmanager
def release_on_log(rank, seconds, expected):
    """Yield a list that captures the warnings logged for stalls longer than `seconds`.

    When rank 0 logs a warning that contains `expected`, the ranks that are blocked in `hold_back` resume.
    """
    messages, store = [], get_store(dist.group.WORLD)

    class Handler(logging.Handler):
        def emit(self, record):
            messages.append(record.getMessage())
            if expected in messages[-1] and rank == 0:
                store.set("logged", "")

    handler = Handler(logging.WARNING)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stalls, "LOG_SECONDS", seconds)
        patch.setattr(watchdog, "_WATCH_SECONDS", 0.02)
        stalls.logger.addHandler(handler)
        try:
            yield messages
        finally:
            stalls.logger.removeHandler(handler)


def hold_back(key="logged"):
    """Stall this rank until another rank sets `key` in the process group's store.

    The key is polled, because a blocking wait would keep this rank from publishing its status through the store.
    """
    end = time.monotonic() + STORE_PATIENCE.total_seconds()
    while not get_store(dist.group.WORLD).check([key]):
        assert time.monotonic() < end
        time.sleep(0.02)


@on_ranks(3, is_first=(True, False))
def test_stall_warning_names_only_the_rank_that_has_not_arrived(rank, n, is_first):
    expected = "missing: rank 2" + ("" if is_first else " (idle since the previous call)")
    with release_on_log(rank, 0.4, expected) as messages:
        if not is_first:
            MEAN(torch.ones(1))
        if rank == 2:
            hold_back()
        assert MEAN(torch.tensor([float(rank)])) == 1
    what = "the first connection" if is_first else "the consistency check, round 1"
    assert rank or any(f"s for {what}; {expected}" in text and "rank 0 has waited" in text for text in messages)
    assert all("unequal numbers of batches" in text for text in messages)


@on_ranks(2)
def test_stall_warning_reports_the_step_counts_of_the_waiting_and_the_lagging_rank(rank, n):
    expected = "rank 1 (last seen at step 6). This rank is at step 8, so the ranks have probably taken unequal numbers"
    with release_on_log(rank, 0.4, expected):
        model = build_model()
        optimizer = build_sgd(model)
        handle = pc.attach(build_diloco(4), model, optimizer)
        train(model, optimizer, range(6))
        if rank == 1:
            hold_back()
        train(model, optimizer, range(6, 8))
    assert handle.state["step"] == 8


@on_ranks(2)
def test_stall_warning_names_a_rank_that_is_stuck_in_backward(rank, n):
    with release_on_log(rank, 0.4, "missing: rank 1 (in its backward pass)"):
        model = build_model()
        handle = pc.attach(MEAN, model)
        if rank == 1:
            next(model.parameters()).register_hook(lambda _: hold_back())
        compute_loss(model, 0, rank).backward()
    assert handle.metrics()["bytes"] > 0


@on_ranks(2)
def test_timeout_error_reports_that_the_ranks_took_unequal_numbers_of_steps(rank, n):
    with release_on_log(rank, 60, ""):
        model = build_model()
        optimizer = build_sgd(model)
        handle = pc.attach(build_diloco(4), model, optimizer)
        train(model, optimizer, range(3))
        get_options(dist.group.WORLD, "cpu")._timeout = timedelta(seconds=6)
        if rank == 1:
            hold_back("failed")
        else:
            with pytest.raises(pc.PeerLostError, match=r"step 3\). This rank is at step 4.* unequal numbers of optim"):
                train(model, optimizer, [3])
            get_store(dist.group.WORLD).set("failed", "")
    assert handle.state["step"] == 3


def test_stall_watcher_queries_the_store_only_after_progress_stops(monkeypatch):
    questions, now = [], [0.0]
    monkeypatch.setattr(stalls, "monotonic", lambda: now[0])
    monkeypatch.setattr(stalls, "ask_store", lambda *_: questions.append(threading.get_ident()))
    watcher = stalls.StallWatcher("rank 0", [])
    for second in range(1000):
        now[0] = second
        watcher.look(1 + second // 20, "between calls")
    assert not questions
    for second in range(1000, 2000):
        now[0] = second
        watcher.look(100, "between calls")
    assert len(questions) == 1


def test_the_stall_message_lists_lagging_ranks_but_not_finished_ones():
    others = {
        "rank 1": Status(7, "communicating", 40),
        "rank 2": Status(7, "between calls", 41),
        "rank 3": Status(2, "between calls", 9),
        "rank 4": None,
    }
    assert (
        describe_missing(Status(7, "communicating", 40), others) == "missing: rank 3, rank 4. This rank is at step 40"
    )
    many = {f"rank {rank}": None for rank in range(1, 512)}
    assert describe_missing(Status(7, "communicating", None), many).endswith("rank 8 and 503 more")
