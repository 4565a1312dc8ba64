"""Tests that the metrics on GPUs time the right stream, and never make the host wait for the device."""

from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.engine.call import metrics as exposed_time
from ptcollect.engine.call.metrics import WaitTimer
from ptcollect.engine.distributed.transfers import Transfer
from ptcollect.integrations.binding import MetricsLog
from ptcollect.stages.comm.nonfinite import NonFinite
from tests.cuda.process_groups import EAGER, run_on_gpus
from tests.cuda.standins.counters import count_overlapping_launches, read_counters
from tests.cuda.training import WIDTH, attach_to_new_model, build_model, compute_loss, make_batch, train
from tests.gpu.devices import needs_standins, reuses_ranks

pytestmark = reuses_ranks
LAGGING = EAGER | {"STANDIN_LAG": "1000"}


def count_awaited_launches():
    return read_counters()["nccl launches"] - count_overlapping_launches()


def check_waits(rank, n, adapter):
    if adapter == "loop":
        model = build_model().cuda()
    else:
        model, _, _ = attach_to_new_model(adapter, "sqrt8", **{"weights": "sqrt8"} if adapter == "fsdp" else {})
    batch, record, awaited = make_batch(rank, 0).cuda(), WaitTimer._record_event, []

    def take_step():
        model.zero_grad()
        compute_loss(model, batch).backward()
        if adapter == "loop":
            pc.parse("sqrt8")([param.grad for param in model.parameters()])

    def record_event(timer):
        assert timer._stream == torch.cuda.default_stream()
        awaited.append(count_awaited_launches())
        return record(timer)

    for _ in range(12):  # DDP times its first ten steps, and waits for the device to do so
        take_step()
    torch.cuda.synchronize()
    seconds, before = pc.metrics(totals=True)["seconds_exposed"], read_counters()
    with mock.patch.object(WaitTimer, "_record_event", record_event):
        take_step()
    pc.metrics(totals=True)
    counts = read_counters() - before
    assert counts["host waits"] == 0
    # The compute stream waits for each launch between the two events of some timer.
    assert sum(awaited[1::2]) - sum(awaited[::2]) == counts["nccl launches"] > 0
    torch.cuda.synchronize()
    assert pc.metrics(totals=True)["seconds_exposed"] > seconds


@needs_standins("counters")
@pytest.mark.parametrize("adapter", ["loop", "hook", "plain", "fsdp"])
def test_events_enclose_the_waits_of_the_compute_stream_without_a_host_wait(adapter):
    run_on_gpus(2, check_waits, environment=LAGGING, adapter=adapter)


def check_host_waits(rank, n, adapter):
    model, optimizer, handle = attach_to_new_model(adapter, "int8")
    train(model, optimizer, range(2))
    timed = {"peer": [], "device": []}

    def watch(owner, name, waits):
        method = getattr(owner, name)

        def note_wait(self):
            if not getattr(self, "in_stream", False):
                waits.append(handle._handle._meter in exposed_time._running)
            return method(self)

        return mock.patch.object(owner, name, note_wait)

    with watch(Transfer, "wait", timed["peer"]), watch(NonFinite, "found", timed["device"]):
        train(model, optimizer, range(1))
    assert set(timed["peer"]) == set(timed["device"]) == {True}, timed


@pytest.mark.parametrize("adapter", ["ddp", "plain", "fsdp", "hsdp"])
def test_waits_of_the_host_for_a_peer_and_for_the_overflow_flag_are_timed(adapter):
    run_on_gpus(4 if adapter == "hsdp" else 2, check_host_waits, environment=EAGER, adapter=adapter)


def check_lagging_log(rank, n):
    model, optimizer, handle = attach_to_new_model("plain", "dense")
    train(model, optimizer, range(2))
    batch = make_batch(rank, 0).cuda()
    torch.cuda.synchronize()
    log, before = MetricsLog(handle, 2), handle.metrics()["seconds_exposed"]
    compute_loss(model, batch).backward()
    assert "ptcollect/seconds_exposed_per_step" not in log.read(3)
    compute_loss(model, batch).backward()
    torch.cuda.synchronize()
    assert log.read(4)["ptcollect/seconds_exposed_per_step"] == (handle.metrics()["seconds_exposed"] - before) / 2


@needs_standins("a device that lags behind the host")
def test_a_log_omits_the_wait_of_a_step_that_the_device_has_not_finished():
    run_on_gpus(2, check_lagging_log, environment=LAGGING)


def check_unfinished_step(rank, n):
    pc.average()(torch.ones(4, device="cuda"))
    assert "seconds_exposed" not in pc.metrics(totals=True)
    torch.cuda.synchronize()
    assert pc.metrics(totals=True)["seconds_exposed"] > 0


@needs_standins("a device that lags behind the host")
def test_the_time_is_absent_until_the_device_has_finished_a_step():
    run_on_gpus(2, check_unfinished_step, environment=LAGGING)


def check_native_collectives(rank, n):
    gradient_bytes = 3 * 4 * WIDTH * (WIDTH + 1)
    for adapter, pipeline, ratio in (("ddp", "bf16", 2), ("fsdp", "dense", 1), ("hsdp", "bf16", 2)):
        model, optimizer, handle = attach_to_new_model(adapter, pipeline)
        train(model, optimizer, range(1))
        torch.cuda.synchronize()
        metrics = handle.metrics()
        assert metrics["bytes_between_nodes"] == pytest.approx(gradient_bytes / 4, rel=0.02), adapter
        assert metrics["compression_ratio"] == pytest.approx(ratio, rel=0.02), adapter
        assert metrics["seconds_exposed"] > 0
        handle.remove()


def test_collectives_of_nccl_count_each_element_once_for_each_node():
    run_on_gpus(4, check_native_collectives, nodes=2, environment=EAGER)
