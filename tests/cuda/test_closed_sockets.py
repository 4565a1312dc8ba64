"""Tests what becomes of the peers of a rank that fails over NCCL's sockets, where torch's watchdog sees the failure."""

import os
import signal
import time

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from benchmarks.harness.shared_gpu import list_shared_gpu_settings
from ptcollect.foundation.torch_internals.groups import get_device_backend, get_store
from tests.cuda.process_groups import EAGER, connect, run_on_gpus
from tests.gpu.devices import allow_aborts
from tests.support.platforms import KILLED
from tests.support.ranks import ABORTED

# torch's watchdog waits four times this before it ends a process.
ENVIRONMENT = EAGER | {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100"}


def connect_by_sockets(rank):
    os.environ.update(list_shared_gpu_settings(rank))
    connect(eager=True)
    allow_aborts()


def wait_for_closed_socket(rank, n, ending):
    connect_by_sockets(rank)
    store = get_store(dist.group.WORLD)
    x = torch.ones(1024, device="cuda")
    dist.all_reduce(x)
    torch.cuda.synchronize()
    if rank == 0:
        dist.all_reduce(x)
        store.set("launched", "")
        signal.pause()
    store.wait(["launched"])
    if ending == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    get_device_backend(dist.group.WORLD, "cuda").abort()


@pytest.mark.parametrize("ending", ["aborts", "killed"])
def test_without_ptcollect_torchs_watchdog_ends_a_rank_that_waits_for_a_closed_socket(ending):
    ends = {0: ABORTED, 1: KILLED} if ending == "killed" else {0: ABORTED}
    run_on_gpus(2, wait_for_closed_socket, backend=None, environment=ENVIRONMENT, ends=ends, ending=ending)


def fail_between_launches(rank, n, reads_device):
    connect_by_sockets(rank)
    is_armed = False

    def fail_on_last_rank(x):
        if is_armed and rank == n - 1:
            time.sleep(0.5)  # until the peers have launched their next transfer
            raise MemoryError("planted")
        return x

    def read_device(x):
        if reads_device:  # as the host does once a step under a stateful pipeline
            x.sum().item()
        return x

    pipeline = pc.chain(pc.ring_reduce(), pc.stateless(fail_on_last_rank), pc.ring_reduce(), pc.stateless(read_device))
    x = torch.full((1024,), float(rank), device="cuda")
    assert pipeline(x).unique().tolist() == [pytest.approx((n - 1) / 2)]
    is_armed = True
    with pytest.raises(MemoryError if rank == n - 1 else pc.PeerLostError, match="planted"):
        pipeline(x)
    torch.cuda.synchronize()  # no kernel still waits for the failed rank
    time.sleep(1)  # in which torch's watchdog ends this process, if it has seen the closed socket


@pytest.mark.parametrize("reads_device", [False, True], ids=["host runs ahead", "host waits"])
@pytest.mark.parametrize("n", [2, 3])
def test_after_an_exception_each_peer_raises_or_is_ended_and_none_returns_or_hangs(n, reads_device):
    options = {"backend": None, "environment": ENVIRONMENT, "may_abort": range(n - 1)}
    run_on_gpus(n, fail_between_launches, reads_device=reads_device, **options)


def continue_after_mismatch(rank, n):
    connect_by_sockets(rank)
    x = torch.full((1024,), float(rank), device="cuda")
    pc.average()(x)  # its launch may still run during the next call
    with pytest.raises(pc.TreeMismatchError, match="shape"):
        pc.average()(x[rank:])
    time.sleep(1)  # in which torch's watchdog would end this process
    assert pc.average()(x).unique().tolist() == [pytest.approx((n - 1) / 2)]
    dist.destroy_process_group()


def test_all_ranks_continue_after_a_mismatch():
    run_on_gpus(3, continue_after_mismatch, backend=None, environment=ENVIRONMENT)
