"""Tests the collective sequence numbers that ptcollect reads from NCCL's flight recorder before an outer step."""

import threading
import time

import torch
import torch.distributed as dist

from ptcollect.foundation.torch_internals import flight_recorder
from tests.cuda.process_groups import EAGER, RECORDING, run_on_gpus
from tests.cuda.training import assert_replicas_equal, attach_to_new_model, gather_weights, train
from tests.gpu.devices import needs_standins

LAGGING = RECORDING | {"STANDIN_LAG": "inf"}  # a collective stays pending until the host waits for it


def list_pending():
    return flight_recorder.list_pending({threading.get_ident()}, 0, includes_host=False)


def check_numbers(rank, n):
    x, both, name = torch.ones(2, device="cuda"), torch.ones(4, device="cuda"), dist.group.WORLD.group_name
    collectives = [
        lambda: dist.all_reduce(x),
        lambda: dist.broadcast(x, 0),
        lambda: dist.all_gather(list(both.chunk(2)), x),
        lambda: dist.reduce_scatter(x, list(both.chunk(2))),
        lambda: dist.all_to_all_single(torch.empty_like(x), x),
    ]
    for number, collective in enumerate(collectives, 1):
        collective()
        assert list_pending()[-1:] == [(name, number)]
        assert flight_recorder.count_operations()[name] >= number
        assert flight_recorder.find_last_entered() == {name: number}
    (dist.recv if rank else dist.send)(x, 1 - rank)
    dist.barrier(device_ids=[rank])
    assert flight_recorder.find_last_entered() == {name: len(collectives) + 1}
    torch.cuda.synchronize()
    while list_pending():  # a rank that sleeps for long fails the test
        time.sleep(0.05)


@needs_standins("a device that lags behind the host")
def test_sequence_numbers_skip_point_to_point_ops_and_no_collective_stays_pending():
    run_on_gpus(2, check_numbers, environment=LAGGING)


def check_overtaken(rank, n):
    dist.all_reduce(torch.ones(2, device="cuda"))
    dist.all_reduce(torch.ones(2))
    assert flight_recorder.read_activity()
    assert list_pending() == [(dist.group.WORLD.group_name, 1)]
    torch.cuda.synchronize()


@needs_standins("a device that lags behind the host")
def test_a_gpu_collective_stays_pending_when_a_later_cpu_collective_finishes():
    run_on_gpus(1, check_overtaken, backend="cpu:gloo,cuda:nccl", environment=LAGGING)


def check_blocking_wait(rank, n):
    model, optimizer, handle = attach_to_new_model("plain", "recipes.diloco(2)")
    for step in range(2):
        dist.all_reduce(torch.ones(1, device="cuda"), async_op=True).get_future().wait()  # as DDP waits
        train(model, optimizer, [step])
    assert_replicas_equal(gather_weights(model))
    handle.remove()


def test_a_round_runs_although_blocking_wait_retires_no_collective():
    environment = RECORDING | EAGER | {"TORCH_NCCL_BLOCKING_WAIT": "1", "STANDIN_LAG": "0"}
    run_on_gpus(2, check_blocking_wait, environment=environment)
