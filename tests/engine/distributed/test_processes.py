"""Tests that calls work and no rank hangs when processes fork, exit, or use a group without a named backend."""

from __future__ import annotations

import atexit
import ctypes
import gc
import os
import signal
import threading
import time
import traceback
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.foundation.torch_internals.groups import get_store
from tests.support.checks import RING, assert_group_averages, equal, new_group
from tests.support.ranks import on_ranks, run


def exit_code(child: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@on_ranks(2)
def test_ranks_may_be_forked_from_processes_that_made_calls(rank: int, n: int):
    # accelerate's notebook_launcher forks like this.
    assert_group_averages(n)
    pc.scale(2.0).start(torch.ones(2)).wait()
    dist.destroy_process_group()
    child = os.fork()
    if not child:
        try:
            store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False)
            dist.init_process_group("gloo", store=dist.PrefixStore("children", store), rank=rank, world_size=n)
            assert_group_averages(n)
            pc.scale(2.0).start(torch.ones(2)).wait()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    assert exit_code(child) == 0, "the child failed"


@on_ranks(2)
def test_the_exit_of_a_forked_child_keeps_the_parents_connections_working(rank: int, n: int):
    assert_group_averages(n)
    child = os.fork()
    if not child:
        atexit._run_exitfuncs()
        os._exit(0)
    assert exit_code(child) == 0, "the child failed"
    assert_group_averages(n)


@on_ranks(2)
def test_garbage_collection_in_a_forked_child_does_not_hang_on_a_destroyed_group(rank: int, n: int):
    assert_group_averages(n)  # ptcollect prepares for forks at its first call
    gc.disable()
    cycle: list[Any] = [new_group()]
    dist.all_reduce(torch.ones(1), group=cycle[0])
    dist.destroy_process_group(cycle[0])
    cycle.append(cycle)
    del cycle
    child = os.fork()
    if not child:
        signal.alarm(60)
        gc.collect()
        os._exit(0)
    gc.enable()
    assert exit_code(child) == 0, "the child failed"


@on_ranks(2, ends={0: 0, 1: 0}, how=("calls", "fragments", "backward"))
def test_a_process_exits_cleanly_with_calls_in_flight(rank: int, n: int, how: str):
    assert_group_averages(n)
    if how == "calls":
        for _ in range(2):
            pc.chain(pc.bucketize("1MiB"), RING).start([torch.ones(500_000) for _ in range(40)])
    elif how == "fragments":
        sync = pc.chain(pc.streaming_diloco(9, fragments=9, delay=8), RING)
        params = {str(i): torch.ones(1_000_000) for i in range(9)}
        state = sync.init(params)
        for _ in range(6):
            _, state = sync.update(params, state)
    else:
        model = torch.nn.Linear(1000, 1000)
        pc.overlap(RING, model, replicas="trust")
        model(torch.ones(1, 1000)).sum().backward()
    ctypes.pythonapi.Py_Exit(0)  # as a script ends


@on_ranks(2, ends={0: 0, 1: 0})
def test_the_exit_handlers_wait_for_a_thread_that_is_connecting(rank: int, n: int):
    """A thread that returns from torch while the interpreter shuts down aborts the process."""

    def is_connecting() -> bool:
        return any(thread.name == "ptcollect connect" for thread in threading.enumerate())

    if rank == 0:  # rank 1 never joins this call
        RING.start(torch.ones(2))
        while not is_connecting():
            time.sleep(0.01)
        time.sleep(1)  # by now the thread pauses for long between its polls
        atexit._run_exitfuncs()
        assert not is_connecting()
    dist.barrier()
    ctypes.pythonapi.Py_Exit(0)


@on_ranks(2)
def test_a_keyboard_interrupt_in_a_stage_propagates_out_of_backward(rank: int, n: int):
    def stopped(tree: Any) -> Any:
        if dist.get_rank() == 0:
            raise KeyboardInterrupt("stopped")
        return tree

    model = DistributedDataParallel(torch.nn.Linear(2, 2))
    model.register_comm_hook(None, pc.as_ddp_hook(pc.chain(pc.stateless(stopped), RING), model))
    with pytest.raises(KeyboardInterrupt if rank == 0 else pc.PeerLostError, match="stopped"):
        model(torch.ones(1, 2)).sum().backward()


@on_ranks(2)
def test_a_failures_cause_reaches_peers_while_the_store_connection_is_busy(rank: int, n: int):
    def fails(tree: Any) -> Any:
        if dist.get_rank() == 0:
            raise ZeroDivisionError("cannot")
        return tree

    def occupy() -> None:  # waiting for a key blocks the connection to the store
        with suppress(RuntimeError):
            get_store(group).wait(["nobody sets it"], timedelta(seconds=3))

    group = new_group()
    assert_group_averages(n, group)
    occupant = threading.Thread(target=occupy)
    occupant.start()
    time.sleep(0.2)
    with pytest.raises(ZeroDivisionError if rank == 0 else pc.PeerLostError, match="cannot"):
        pc.chain(pc.stateless(fails), RING)([torch.ones(1)], group=group)
    occupant.join()


def wait_for_a_slow_peer(rank: int, n: int) -> None:
    def slow(tree: Any) -> Any:
        if rank == 0:
            time.sleep(0.7)
        return tree

    dist.init_process_group()
    assert dist.get_backend() != "gloo", "torch now names the backend; this test is about groups made without one"
    tree = [torch.full((3,), float(rank))]
    equal(pc.chain(pc.stateless(slow), RING, pc.stateless(slow), RING)(tree), [torch.full((3,), 0.5)], "the mean")


def test_groups_made_without_a_backend_wait_for_slow_ranks():
    run(2, wait_for_a_slow_peer, group=False)
