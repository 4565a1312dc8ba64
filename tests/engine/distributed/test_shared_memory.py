"""Tests the shared-memory transport: when it is selected, how its buffers are reused and freed, and access control."""

import ctypes
import errno
import gc
import mmap
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed.engine import describe_transport
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.transports import arena, same_host
from ptcollect.engine.distributed.transports import arena as memory_file
from ptcollect.engine.distributed.transports.arena import Arena, create_file
from ptcollect.foundation.torch_internals.groups import get_store
from ptcollect.kernels import pool
from ptcollect.kernels.dispatch import has_kernels
from tests.support import ranks
from tests.support.platforms import needs_namespaces, needs_root, needs_shared_memory
from tests.support.ranks import on_ranks
from tests.support.resources import count_descriptors, count_shared_bytes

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


def average_without_os_memfd_create(rank, n):
    vars(os).pop("memfd_create", None)
    assert_mean_works(rank, n)
    assert not hasattr(os, "memfd_create")
    assert not os.get_inheritable(create_file(n))
    return describe_transport(None)


def test_ranks_share_memory_without_os_memfd_create():
    try:
        assert set(ranks.run(2, average_without_os_memfd_create, new=True)) == {"shared memory"}
    finally:
        ranks.discard(2)


def test_a_failure_of_memfd_create_in_libc_has_its_errno(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with pytest.raises(OSError, match=os.strerror(errno.EINVAL)):
        memory_file._create_memfd("too long" * 100)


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
    if rank == 1 and obstacle == "allocate memory":  # room for gloo, but not for the first segment
        used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, 2 * (used + (8 << 30),))
        arena.FIRST_SEGMENT_BYTES = 16 << 30
    if rank == 2 and obstacle == "File too large":
        resource.setrlimit(resource.RLIMIT_FSIZE, 2 * (1 << 30,))
    if rank == 1 and obstacle in ("MemoryError", "can't start new thread"):
        same_host.Arena = mock.Mock(side_effect=MemoryError() if obstacle == "MemoryError" else RuntimeError(obstacle))
    if rank == 1 and obstacle == "needs Linux":
        memory_file.sys = mock.Mock(platform="darwin")
    if rank == 2 and obstacle == "no memfd_create":
        vars(os).pop("memfd_create", None)
        memory_file.ctypes = mock.Mock(CDLL=mock.Mock(return_value=object()))
    assert_mean_works(rank, n)
    assert not count_shared_bytes()
    assert not count_descriptors("memfd:ptcollect")
    return describe_transport(None)


@pytest.mark.parametrize(
    "obstacle",
    [
        "PTCOLLECT_SHARED_MEMORY",
        "allocate memory",
        "needs Linux",
        "no memfd_create",
        "File too large",
        "MemoryError",
        "can't start new thread",
    ],
)
def test_all_ranks_use_gloo_if_one_cannot_share_memory(obstacle):
    try:
        transports = ranks.run(3, fall_back, {"obstacle": obstacle}, new=True)
    finally:
        ranks.discard(3)
    assert all(each.startswith("gloo (no shared memory: ") for each in transports)
    assert all(obstacle in each for each in transports), transports


def connect_in_namespace(rank, n, command, moved):
    store = get_store(dist.group.WORLD)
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
def test_shared_memory_is_not_used_across_network_namespaces_or_throttled_loopback(command, reason):
    try:
        reasons = ranks.run(2, connect_in_namespace, {"command": command, "moved": [1]})
    finally:
        ranks.discard(2)
    assert all(reason in each for each in reasons)


def connect_beside_another_user(rank, n):
    """Check that another user's process, which connects to rank 0 before rank 1 does, gets no shared-memory file."""
    store, connect, children = get_store(dist.group.WORLD), same_host._Handshake.connect, []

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
    memory, sockets = same_host.connect_ranks(Rendezvous(store, rank, range(n), 60, lambda: False))
    assert list(sockets) == [1 - rank]
    sockets[1 - rank].close()
    memory.close()
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * rank


@needs_root
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="forking with threads warns")
def test_another_users_process_gets_no_shared_memory_and_does_not_block_the_handshake():
    try:
        ranks.run(2, connect_beside_another_user)
    finally:
        ranks.discard(2)


@on_ranks(3)
def test_shared_memory_stays_bounded_if_the_sender_is_faster_than_the_receiver(rank, n):
    x = torch.full((1 << 20,), float(rank))
    DENSE(x)
    gc.collect()
    before = measure_shared_mib()
    time.sleep(0.2 * rank)
    for _ in range(60):
        assert not pc.broadcast()(x, check="off").any()
        DENSE(x, check="off")
    assert measure_shared_mib() - before < 48  # 60 broadcasts are 240 MiB


@on_ranks(2, 3)
def test_mapped_memory_is_proportional_to_the_message_size(rank, n):
    DENSE(torch.ones(9))
    assert count_shared_bytes() == 1 << 20
    x = torch.ones(1 << 20)
    for _ in range(20):
        DENSE(x)
    assert count_shared_bytes() <= 4 * n * x.nbytes


@on_ranks(2, 3)
def test_a_forwarded_buffer_is_released_to_its_owner_without_further_exchanges(rank, n):
    DENSE(torch.ones(9))
    transport = engine._communicator_of(None).groups.private[None].host
    DENSE(torch.ones(1 << 20))
    for _ in range(n + 1):
        dist.barrier()
        transport.allocate_packet(1 << 20)
    assert not transport._arena._lent


@on_ranks(2)
def test_repeated_calls_reuse_their_shared_memory_blocks(rank, n):
    DENSE(torch.ones(9))
    with mock.patch.object(Arena, "_create_block", autospec=True, side_effect=Arena._create_block) as create:
        for _ in range(30):
            DENSE(torch.ones(1 << 20), donate=True)
            dist.barrier()
    # Without kernels, no message is written in place, so each of the ring's two is copied into a block.
    assert create.call_count == (1 if has_kernels(torch.device("cpu")) else 2)


@on_ranks(2)
def test_all_borrowed_buffers_are_released_even_if_they_exceed_one_control_message(rank, n):
    DENSE(torch.ones(9))
    transport, received = engine._communicator_of(None).groups.private[None].host, []
    for size in [5000] * 1500 + [1] * 2:
        received.append({})
        for operation in transport.exchange({1 - rank: torch.ones(size).byte()}, {1 - rank: size}, received[-1], 0):
            operation.wait()
        if len(received) == 1500:
            assert len(transport._arena._lent) == 1500
            received.clear()
    assert not transport._arena._lent


@pc.reducer(consensus=False)
async def scribbling(x, comm):
    """Pass `x` around the ring and zero each buffer after sending it, as a custom reducer is allowed to do."""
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
    file = create_file(3)
    arenas = [Arena(rank, file) for rank in range(3)]
    os.close(file)
    yield arenas
    for each in arenas:
        each.close()


def pass_on(arenas, lender, borrower, tensor):
    return arenas[borrower].borrow(lender, arenas[lender].lend(tensor), len(tensor))


def return_loans(arenas):
    for lender in (1, 0):
        for number in arenas[lender + 1].pop_freed(lender, 9):
            arenas[lender].end_loan(number)


def test_a_forwarded_buffer_is_reused_only_after_the_last_receiver_releases_it(arenas):
    last = pass_on(arenas, 1, 2, pass_on(arenas, 0, 1, arenas[0].allocate_bytes(9000).fill_(7)))
    return_loans(arenas)
    other = arenas[0].allocate_bytes(9000)
    assert not other.any()
    assert last.eq(7).all()
    del last
    return_loans(arenas)
    assert arenas[0].allocate_bytes(9000).eq(7).all()


@pytest.mark.parametrize("idle_bytes", [0, 1 << 20])
@pytest.mark.parametrize("failed", [0, 1])
def test_a_rank_that_fails_frees_nothing_that_a_peer_reads(arenas, monkeypatch, failed, idle_bytes):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", idle_bytes)
    last = pass_on(arenas, 1, 2, pass_on(arenas, 0, 1, arenas[0].allocate_bytes(9000).fill_(7)))
    arenas[failed].close()
    return_loans(arenas)
    arenas[0].allocate_bytes(9000).zero_()
    assert last.eq(7).all()


def test_idle_pages_go_back_to_the_system(arenas, monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 4 << 20)
    gc.collect()
    before = measure_shared_mib()
    loans = [arenas[0].lend(arenas[0].allocate_bytes(4 << 20).fill_(1)) for _ in range(8)]
    assert measure_shared_mib() - before > 28
    for loan in loans:
        arenas[0].end_loan(loan.number)
    assert measure_shared_mib() - before < 8


def test_shared_memory_blocks_are_reused_even_if_madvise_cannot_free_their_pages(arenas, monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 0)
    monkeypatch.setattr(mmap, "MADV_REMOVE", 9999)  # the kernel refuses it, as gVisor does the real one
    loans = []
    for _ in range(5):
        loans.append(arenas[0].lend(arenas[0].allocate_bytes(1 << 20)))
        arenas[0].end_loan(loans[-1].number)
    assert len({loan.offset for loan in loans}) == 1


def test_blocks_of_any_size_do_not_overlap_and_are_readable_by_a_peer(arenas):
    sizes = [5000, 1 << 20, 900_000, 5 << 20, 5000, 3 << 20, (8 << 20) + 1]
    borrowed = [pass_on(arenas, 2, 0, arenas[2].allocate_bytes(size).fill_(i)) for i, size in enumerate(sizes)]
    assert all(tensor.eq(i).all() for i, tensor in enumerate(borrowed))
    with pytest.raises(MemoryError, match="PTCOLLECT_SHARED_MEMORY=0"):
        arenas[0].allocate_bytes(1 << 36)


def test_only_a_tensor_in_use_keeps_memory_mapped_after_closing(arenas):
    gc.collect()
    others = count_shared_bytes() - 3 * (1 << 20)
    tensor = pass_on(arenas, 0, 1, arenas[0].allocate_bytes(2 << 20).fill_(7))
    pass_on(arenas, 0, 1, arenas[0].allocate_bytes(8 << 20))
    for each in arenas:
        each.close()
    assert count_shared_bytes() - others == 2 << 20
    assert tensor.eq(7).all()
    del tensor
    assert count_shared_bytes() == others


def test_freeing_a_buffer_runs_no_python_code(arenas):
    # A KeyboardInterrupt there would be ignored.
    tensors = [pool.allocate(1 << 20, torch.uint8, torch.device("cpu")), arenas[0].allocate_bytes(9000)]
    tensors.append(pass_on(arenas, 0, 1, arenas[0].allocate_bytes(9000)))
    events, before = [], sys.getprofile()
    sys.setprofile(lambda frame, event, _: events.append(event))
    tensors.clear()
    sys.setprofile(before)
    assert "call" not in events
    assert arenas[1].pop_freed(0, 9) == [0]


def test_pooled_blocks_of_all_sizes_count_toward_one_idle_memory_limit(monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE_BYTES", 6 << 20)
    blocks = pool.Pool()
    for mebibytes in (3, 4, 2, 1):
        blocks.allocate(mebibytes << 20, torch.uint8).fill_(7)
    assert [bool(blocks.allocate(size << 20, torch.uint8).any()) for size in (4, 2, 3)] == [True, True, False]


def test_a_file_that_cannot_be_sized_is_closed():
    before = count_descriptors("memfd:ptcollect")
    with (
        mock.patch.object(os, "ftruncate", side_effect=OSError(errno.EFBIG, "too large")),
        pytest.raises(OSError, match="too large"),
    ):
        create_file(2)
    assert count_descriptors("memfd:ptcollect") == before
