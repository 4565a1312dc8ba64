"""Tests that ptcollect's private process group follows the lifetime of the user's group, and leaks no resources."""

import gc
import itertools
import os
import statistics
import threading
import time
import weakref
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from ptcollect.engine.distributed import engine, private_group, threads
from ptcollect.engine.distributed.notes import Notes
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.stalls import Status
from ptcollect.engine.distributed.transports import choice, same_host
from ptcollect.foundation.torch_internals import groups
from ptcollect.foundation.torch_internals.groups import get_store
from ptcollect.kernels import pool
from tests.support import ranks, scripts
from tests.support.checks import RING, SHORT, assert_group_averages, new_group
from tests.support.lives import Lives
from tests.support.platforms import needs_linux
from tests.support.ranks import on_ranks
from tests.support.resources import (
    count_descriptors,
    count_mapped_bytes,
    count_shared_bytes,
    count_threads,
    wait_until,
)

pytestmark = needs_linux("it reads /proc, and gloo reports closed connections")


def train(rank):
    ddp = nn.parallel.DistributedDataParallel(nn.Linear(512, 512))
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.01)
    pc.attach("dense", ddp, optimizer)
    for _ in range(2):
        optimizer.zero_grad()
        ddp(torch.full((2, 512), rank + 1.0)).sum().backward()
        optimizer.step()
    assert ddp.module.weight.grad.eq(3).all()
    assert pc.all_reduce()(torch.tensor(2.0 * rank)) == 1


def run_cycles(rank, n, cycles, connections):
    os.environ["PTCOLLECT_CONNECTIONS"] = connections
    lives, mapped = Lives(), []
    torch.ones((), requires_grad=True).backward()  # starts autograd's threads for devices, which never end
    before = count_threads(), count_descriptors(), 0
    for _ in range(cycles):
        lives.begin()
        train(rank)
        lives.meet()
        dist.destroy_process_group()
        gc.collect()  # DDP is in cycles, and holds the user's group
        wait_until(lambda: count_threads() <= before[0])
        assert (count_threads(), count_descriptors(), count_shared_bytes()) == before
        mapped.append(count_mapped_bytes())
    return mapped


@pytest.mark.parametrize(
    ("shared_memory", "connections", "cycles"), [("1", "", 50), ("0", "1", 10), ("0", "2", 10)], ids=str
)
def test_cycles_of_init_training_and_destruction_leak_no_resources(shared_memory, connections, cycles, monkeypatch):
    monkeypatch.setenv(ranks.SHARED_MEMORY, shared_memory)
    try:
        sizes = ranks.run(2, run_cycles, {"cycles": cycles, "connections": connections}, new=True)
    finally:
        ranks.discard(2)
    # Python's heap grows in steps of 1 MiB, and glibc keeps a heap for each thread that ever ran beside the others.
    for mapped in sizes:
        assert statistics.median_low(after - before for before, after in itertools.pairwise(mapped)) <= 1 << 20
        assert mapped[-1] - mapped[1] < 256 << 20


@pytest.mark.usefixtures("_both_transports")
@on_ranks(2)
def test_destruction_releases_the_users_group_without_a_garbage_collection(rank, n):
    assert_group_averages(n)
    gc.collect()
    gc.disable()
    try:
        before = count_descriptors(), count_shared_bytes()
        group = new_group()
        for pipeline in (RING, pc.all_reduce()):
            pipeline.start(torch.ones(1 << 18), group=group).wait()
        reference = weakref.ref(group)
        dist.barrier()
        dist.destroy_process_group(group)
        del group
        assert reference() is None
        assert (count_descriptors(), count_shared_bytes()) == before
    finally:
        gc.enable()
    assert_group_averages(n)


@pytest.mark.usefixtures("_both_transports")
@on_ranks(2)
def test_slow_exiting_threads_hold_no_reference_to_the_users_group(rank, n):
    """Check that a destroyed process group is freed even if ptcollect's helper threads have not exited yet.

    The test makes these threads sleep after they deliver their results, to emulate a busy machine.
    """
    fulfil = threads.fulfil

    def fulfil_and_stall(future, function):
        fulfil(future, function)
        if threading.current_thread().name in ("ptcollect connect", "ptcollect store"):
            time.sleep(0.3)

    with mock.patch.object(threads, "fulfil", fulfil_and_stall):
        test_destruction_releases_the_users_group_without_a_garbage_collection(rank, n)


@on_ranks(2)
def test_destroying_the_last_group_releases_pooled_buffers(rank, n):
    assert_group_averages(n)
    pool.allocate(1 << 20, torch.uint8, torch.device("cpu")).fill_(7)
    dist.destroy_process_group()
    assert not pool.allocate(1 << 20, torch.uint8, torch.device("cpu")).any()


@on_ranks(2)
def test_a_call_that_was_started_before_the_destruction_finishes(rank, n):
    assert_group_averages(n)
    pending = pc.chain(pc.stateless(lambda x: time.sleep(0.2) or x), RING).start(torch.tensor(2.0 * rank))
    with mock.patch("ptcollect.engine.distributed.communicator._LAST_SECONDS", 60.0):
        dist.destroy_process_group()
    assert pending.wait()[0] == 1


def test_importing_the_package_does_not_patch_torch_distributed():
    function = "torch.distributed.distributed_c10d._unregister_process_group"
    assert "partial" not in scripts.run(
        "-c", f"import ptcollect.engine.distributed.engine, torch; print(type({function}))"
    )


@pytest.mark.usefixtures("_both_transports")
@on_ranks(3, first=(0, 1))
def test_stale_store_entries_of_ranks_killed_while_connecting_are_ignored(rank, n, first):
    lives = Lives()
    lives.begin()
    if rank != first:  # these ranks publish their store entries, but record no failure

        def publish_and_die(self, topic, entry):
            self.publish(topic, entry)
            raise RuntimeError("killed")

        with (
            mock.patch.object(Rendezvous, "gather", publish_and_die),
            mock.patch.object(Notes, "leave"),
            pytest.raises(pc.PeerLostError, match="killed"),
        ):
            assert_group_averages(n)
    lives.meet()
    dist.destroy_process_group()
    lives.begin()
    time.sleep(0.3 * (rank != first))
    assert_group_averages(n)
    assert (engine.describe_transport(None) == "shared memory") == (os.environ[ranks.SHARED_MEMORY] == "1")


@on_ranks(2)
def test_errors_and_statuses_from_a_destroyed_group_are_ignored_after_reinit(rank, n):
    lives = Lives()
    lives.begin()
    assert_group_averages(n)
    watcher = engine._communicator_of(None).stalls
    watcher._status = Status(2, "between calls", 77)
    watcher._publish_status()
    with pytest.raises((ZeroDivisionError, pc.PeerLostError), match="division"):
        pc.chain(pc.stateless(lambda x: x * (1 / rank)), RING)(torch.ones(1))
    lives.meet()
    dist.destroy_process_group()
    lives.begin(SHORT)
    assert_group_averages(n)
    assert_group_averages(n)
    if rank == 0:
        lives.store.wait(["silent"])
        with pytest.raises(pc.PeerLostError, match="rank 1") as error:
            assert_group_averages(n)
        assert "step 77" not in str(error.value)
        assert "division" not in str(error.value)
    else:
        engine._communicator_of(None).stalls.look = lambda *_: None
        lives.store.set("silent", "")
    lives.meet()


@on_ranks(3)
def test_a_large_group_does_not_dial_the_addresses_of_killed_ranks(rank, n):
    with mock.patch.object(choice, "MAX_SOCKET_RANKS", 2), mock.patch.object(same_host, "MAX_RANKS", 2):
        lives = Lives()
        lives.begin(SHORT)
        if rank != 1:
            with (
                mock.patch.object(Notes, "leave"),
                mock.patch.object(groups, "connect_gloo", side_effect=AssertionError("it leaves an address")),
                pytest.raises(pc.PeerLostError, match="did not join the rendezvous"),
            ):
                assert_group_averages(n)
        lives.meet()
        dist.destroy_process_group()
        lives.begin()
        time.sleep(0.5 * (rank != 1))
        assert_group_averages(n)


@pytest.mark.usefixtures("_both_transports")
@on_ranks(4, ends={2: 0})
def test_all_peers_raise_if_a_rank_dies_before_the_first_call(rank, n):
    dist.barrier()  # the group's timeout is an hour
    if rank == 2:
        os._exit(0)
    with pytest.raises(RuntimeError, match=r"rank \d has closed its connections") as error:
        assert_group_averages(n)
    assert isinstance(error.value, pc.PeerLostError)
    assert error.value.gone


@on_ranks(3)
def test_looking_for_dead_peers_does_not_disturb_the_users_traffic(rank, n):
    with (
        mock.patch.object(private_group, "_PROBE_SECONDS", 0.0),
        mock.patch.object(groups, "is_peer_closed", wraps=groups.is_peer_closed) as probe,
    ):
        pending = RING.start(torch.tensor(3.0 * rank)) if rank == 0 else None
        is_done = torch.zeros(1)
        while not is_done:
            dist.all_reduce(total := torch.ones(99))
            received = torch.zeros(1)
            works = dist.isend(total[:1] + rank, (rank + 1) % n), dist.irecv(received)
            assert all(work.wait() for work in works)
            assert total.eq(n).all()
            assert received == n + (rank - 1) % n
            dist.broadcast(is_done.fill_(probe.call_count >= 6), 0)
        assert (pending or RING.start(torch.tensor(3.0 * rank))).wait()[0] == 3


@pytest.mark.usefixtures("_both_transports")
@on_ranks(3)
def test_after_an_explicit_connect_the_first_call_opens_no_connection(rank, n):
    alone = [dist.new_group([each]) for each in range(n)][rank]
    with pc.traffic() as sent:
        for group in (None, None, alone):
            engine.connect(group)
    assert (sent.messages, engine.describe_transport(alone)) == (0, "")
    with mock.patch.object(choice, "connect_host", side_effect=AssertionError):
        engine.connect(None)
        assert_group_averages(n)


@on_ranks(2)
def test_connect_on_only_one_rank_raises_and_the_group_stays_usable(rank, n):
    group = new_group(SHORT)
    if rank == 0:
        with pytest.raises(pc.PeerLostError, match="rank 1 did not join the rendezvous"):
            engine.connect(group)
    dist.barrier()
    assert_group_averages(n, group)


def grow_world(rank, n):
    lives = Lives()
    if rank < 2:
        dist.init_process_group("gloo", store=lives.store, rank=rank, world_size=2)
        assert RING(torch.tensor(2.0 * rank)) == 1
        dist.barrier()
        assert get_store(dist.group.WORLD).delete_key(f"cpu//0/{rank}")
        dist.destroy_process_group()
    lives.begin()
    time.sleep(0.5 * (rank < 2))  # the new rank first sees only the store entries of the destroyed group
    lives.store.set(f"came/{rank}", "")
    connect_gloo = groups.connect_gloo

    def connect_when_all_have_come(*args, **kwargs):
        assert lives.store.check(["came/0", "came/1"])
        return connect_gloo(*args, **kwargs)

    with mock.patch.object(groups, "connect_gloo", connect_when_all_have_come):
        return float(RING(torch.tensor(2.0 * rank)))


def test_a_rank_added_after_reinit_ignores_the_store_entries_of_the_smaller_world(monkeypatch):
    monkeypatch.setenv(ranks.SHARED_MEMORY, "0")
    assert ranks.run(3, grow_world) == [2, 2, 2]
