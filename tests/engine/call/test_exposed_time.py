"""Tests which time ``seconds_exposed`` covers, on a clock that only the test advances."""

import threading
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_wrapper
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.engine.call import metrics as exposed_time
from ptcollect.engine.distributed.transfers import Transfer
from tests.support.metered_jobs import ADAPTERS, WIDTH, Job, build_model
from tests.support.ranks import on_ranks, run


class Clock:
    """Computation takes 1000 s, and a transfer 1 s. No transfer ends before the clock is first read."""

    def __init__(self):
        self.computed = self.transferred = 0
        self.was_read = threading.Event()

    def read(self):
        seconds = self.computed + self.transferred
        self.was_read.set()
        return seconds

    def compute(self, *_):
        self.computed += 1000


@contextmanager
def use_clock():
    clock, wait = Clock(), Transfer.wait

    def transfer(self):
        if not getattr(self.request, "control", False):
            clock.was_read.wait()
            clock.transferred += 1
        wait(self)

    with mock.patch.object(exposed_time, "monotonic", clock.read), mock.patch.object(Transfer, "wait", transfer):
        yield clock


def check_exposed_transfers(job):
    before = job.train(2)["seconds_exposed"]
    with use_clock() as clock:
        for layer in job.layers[1:]:
            layer.register_forward_hook(lambda layer, x, y: y.register_hook(clock.compute) and None)
        job.optimizer.register_step_pre_hook(clock.compute)
        exposed = job.train(1)["seconds_exposed"] - before
    assert clock.computed == 3000
    assert pytest.approx(exposed) == clock.transferred > 0


@on_ranks(2, adapter=ADAPTERS)
def test_a_wait_for_transfers_counts_once_and_computation_does_not(rank, n, adapter):
    check_exposed_transfers(Job(adapter, "sqrt8", **{"weights": "sqrt8"} if adapter == "fsdp" else {}))


@on_ranks(2)
def test_a_round_of_diloco_is_exposed(rank, n):
    check_exposed_transfers(Job("ddp", "recipes.diloco(3)"))


def time_direct_calls(rank, n):
    with use_clock() as clock:
        pending = pc.average().start(torch.randn(8))
        clock.compute()
        pending.wait()
        pc.average()(torch.randn(8))
        exposed = clock.transferred
        pending = pc.average().start(torch.randn(8))
        pending._future.result()  # the transfer ends during other work
        pending.wait()
    assert 0 < pc.metrics(totals=True)["seconds_exposed"] == exposed < clock.transferred


def test_a_direct_call_counts_only_while_it_is_waited_for():
    run(2, time_direct_calls, new=True)


@on_ranks(2)
def test_the_wait_of_a_wrapped_hook_is_unknown(rank, n):
    model, hook = DistributedDataParallel(build_model()), pc.as_ddp_hook("dense")
    model.register_comm_hook(None, fp16_compress_wrapper(hook))
    model(torch.randn(2, WIDTH)).sum().backward()
    assert hook.metrics()["bytes"] > 0
    assert "seconds_exposed" not in hook.metrics()


@on_ranks(2, adapter=ADAPTERS)
def test_a_default_trace_shows_the_wait(rank, n, adapter):
    job = Job(adapter, "sqrt8")
    job.train(1)
    with torch.profiler.profile(acc_events=True) as trace:  # without it torch 2.11 warns
        job.train(1)
    assert "ptcollect: exposed wait" in {event.name for event in trace.events()}
