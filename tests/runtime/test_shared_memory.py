"""When ranks share memory, what that memory holds, and who can reach it."""

import ctypes
import gc
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.kernels import pool
from ptcollect.runtime.engine import describe_transport
from ptcollect.runtime.rendezvous import Rendezvous
from ptcollect.runtime.transports import same_host
from ptcollect.runtime.transports.arena import Arena, create_file, map_file
from tests.support import ranks
from tests.support.platforms import needs_namespaces, needs_root, needs_shared_memory
from tests.support.ranks import on_ranks

pytestmark = needs_shared_memory
DENSE = pc.parse("dense")
NEW_NETWORK = 0x40000000


def assert_mean_works(rank, n):
    assert DENSE(torch.full((1 << 19,), float(rank))).eq((n - 1) / 2).all()


def measure_shared_mib():
    return int(Path("/proc/self/status").read_text().split("RssShmem:")[1].split()[0]) / 1024


@on_ranks(2, 3)
def test_ranks_of_one_host_share_memory_without_a_named_file(rank, n):
    before = Path("/proc/self/maps").read_text()
    assert_mean_works(rank, n)
    assert describe_transport(None) == "shared memory"
    mappings = [line for line in Path("/proc/self/maps").read_text().splitlines() if " rw-s " in line]
    assert len([line for line in mappings if line.endswith("/memfd:ptcollect (deleted)")]) >= n
    assert not [line for line in mappings if "/dev/shm" in line and line not in before]


def raise_on_rank_1(tree):
    if dist.get_rank() == 1:
        raise MemoryError("out of memory")
    return tree


@on_ranks(2)
def test_a_dropped_group_leaves_no_memory_mapped(rank, n):
    counts = []
    for _ in range(3):
        with pytest.raises((MemoryError, pc.PeerLostError), match="out of memory"):
            pc.chain(DENSE, pc.stateless(raise_on_rank_1), pc.ring_reduce())(torch.ones(1 << 19))
        gc.collect()
        counts.append(Path("/proc/self/maps").read_text().count("memfd:ptcollect"))
    assert counts[-1] < counts[0] + 2 * n  # a thread may still hold the last group


def fall_back(rank, n, obstacle):
    import resource  # Windows has none

    if rank == 1 and obstacle == "PTCOLLECT_SHARED_MEMORY":
        os.environ[obstacle] = "0"
    if rank == 1 and obstacle == "allocate memory":  # room for its own file, but not for the peers'
        used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, 2 * (used + (100 << 30),))
    if rank == 1 and obstacle == "needs Linux":
        del os.memfd_create
    assert_mean_works(rank, n)
    return describe_transport(None)


@pytest.mark.parametrize("obstacle", ["PTCOLLECT_SHARED_MEMORY", "allocate memory", "needs Linux"])
def test_all_ranks_use_gloo_if_one_cannot_share_memory(obstacle):
    try:
        transports = ranks.run(3, fall_back, {"obstacle": obstacle}, new=True)
    finally:
        ranks.discard(3)
    assert all(each.startswith("gloo (no shared memory: ") for each in transports)
    assert obstacle in transports[1], transports


def connect_in_namespace(rank, n, command, moved):
    store = dist.group.WORLD.get_group_store()
    if rank in moved:  # only this thread moves, and the store's connection stays open
        assert ctypes.CDLL(None).unshare(NEW_NETWORK) == 0
        subprocess.run(f"ip link set lo up && {command}", shell=True, check=True)
    with pytest.raises(same_host.UnavailableError, match=r"namespace|link") as error:
        same_host.connect_ranks(Rendezvous(store, rank, range(n), 60, lambda: False))
    return str(error.value)


@needs_namespaces
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("true", "network namespace"),
        ("tc qdisc add dev lo root tbf rate 1gbit burst 1mb latency 9ms", "emulates a link"),
    ],
)
def test_an_emulated_link_is_not_bypassed(command, reason):
    try:
        reasons = ranks.run(2, connect_in_namespace, {"command": command, "moved": [1]})
    finally:
        ranks.discard(2)
    assert all(reason in each for each in reasons)


def connect_beside_another_user(rank, n):
    """Another user's process connects to rank 0 before rank 1 does, and must get no file."""
    store, connect, children = dist.group.WORLD.get_group_store(), same_host._Handshake.connect, []

    def connect_second(handshake):
        address, (reading, writing) = store.get("shared memory/address/0"), os.pipe()
        if not (child := os.fork()):
            os.setuid(65534)
            stranger = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            stranger.connect(b"\0" + address)
            os.write(writing, b"!")
            os._exit(len(socket.recv_fds(stranger, 1, 1)[1]))
        children.append(child)
        os.read(reading, 1)
        return connect(handshake)

    if rank == 1:
        connect_second.__name__, same_host._Handshake.connect = "connect", connect_second
    _, sockets = same_host.connect_ranks(Rendezvous(store, rank, range(n), 60, lambda: False))
    assert list(sockets) == [1 - rank]
    sockets[1 - rank].close()
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * rank


@needs_root
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="forking with threads warns")
def test_another_user_gets_no_memory_and_keeps_nobody_out():
    try:
        ranks.run(2, connect_beside_another_user)
    finally:
        ranks.discard(2)


@on_ranks(3)
def test_memory_stays_bounded_if_a_sender_could_run_ahead(rank, n):
    x = torch.full((1 << 20,), float(rank))
    DENSE(x)
    gc.collect()
    before = measure_shared_mib()
    time.sleep(0.2 * rank)
    for _ in range(60):
        assert not pc.broadcast()(x, check="off").any()
        DENSE(x, check="off")
    assert measure_shared_mib() - before < 48  # 60 broadcasts are 240 MiB


@pc.reducer(consensus=False)
async def scribbling(x, comm):
    """Overwrites what it has sent and what it has received, as a custom reducer may."""
    left, right = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    packet = comm.encode(x.clone())
    for _ in range(2):
        sent, packet = packet, (await comm.exchange(send={right: packet}, recv={left: x.numel()}))[left]
        sent.data.zero_()
        time.sleep(0.01 * comm.rank)
    return comm.decode(packet)


@on_ranks(3)
def test_a_custom_reducer_may_overwrite_its_packets(rank, n):
    assert scribbling()(torch.full((100_000,), rank + 1.0)).eq((rank - 2) % n + 1).all()


@pytest.fixture
def arenas():
    descriptors = [create_file() for _ in range(3)]
    yield [Arena(rank, dict(enumerate(map(map_file, descriptors)))) for rank in range(3)]
    for descriptor in descriptors:
        os.close(descriptor)


def pass_on(arenas, lender, borrower, tensor):
    return arenas[borrower].borrow(lender, arenas[lender].lend(tensor), len(tensor))


def test_a_forwarded_block_is_reused_only_after_its_last_borrower(arenas):
    last = pass_on(arenas, 1, 2, pass_on(arenas, 0, 1, arenas[0].allocate_bytes(9000).fill_(7)))
    arenas[1].reclaim()
    other = arenas[0].allocate_bytes(9000)
    assert not other.any()
    assert last.eq(7).all()
    del last
    arenas[1].reclaim()
    assert arenas[0].allocate_bytes(9000).eq(7).all()


@pytest.mark.parametrize("idle_bytes", [0, 1 << 20])
@pytest.mark.parametrize("failed", [0, 1])
def test_a_rank_that_fails_frees_nothing_that_a_peer_reads(arenas, monkeypatch, failed, idle_bytes):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", idle_bytes)
    last = pass_on(arenas, 1, 2, pass_on(arenas, 0, 1, arenas[0].allocate_bytes(9000).fill_(7)))
    arenas[failed].freeze()
    arenas[0].allocate_bytes(9000).zero_()
    assert last.eq(7).all()


def test_idle_pages_go_back_to_the_system(arenas, monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 4 << 20)
    gc.collect()
    before = measure_shared_mib()
    packets = [arenas[0].allocate_bytes(4 << 20).fill_(1) for _ in range(8)]
    assert measure_shared_mib() - before > 28
    packets.clear()
    assert measure_shared_mib() - before < 8
