"""Runs the same checks of the `Transport` interface against every transport."""

import os
import threading
import time
from contextlib import closing
from datetime import timedelta
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed.process_groups import members_of
from ptcollect.engine.distributed.transports import choice
from ptcollect.engine.distributed.transports.gloo import GlooTransport
from ptcollect.engine.distributed.transports.transport import CPU
from ptcollect.foundation.torch_internals.groups import get_store
from tests.gpu.devices import DEVICE, run_on_device
from tests.support import ranks
from tests.support.descriptors import Resources, break_connection
from tests.support.platforms import IS_LINUX, needs_gloo_tcp, needs_proc, needs_shared_memory

STRIPED = "sockets (up to 3 per peer)"
SIZES = (1, 4096, 4097, 3_000_001)  # around the largest message that fits a notice of shared memory
HOST_TRANSPORTS = [
    pytest.param("gloo", marks=needs_gloo_tcp),
    "sockets",
    STRIPED,
    pytest.param("shared memory", marks=needs_shared_memory),
]
LIMITS = {"gloo": (6, 2, 4), "sockets": (2, 1, 6), STRIPED: (2, 3, 6), "shared memory": (6, 4, 6)}
"""The most threads, descriptors per peer, and further descriptors."""


def connect(name, rank, n):
    return prepare_connection(name, rank, n)()


def prepare_connection(name, rank, n):
    """Connect to the store, and return a function that opens the transport.

    The steps are separate so that the store's connection is not counted among the transport's resources.
    """
    os.environ["PTCOLLECT_SHARED_MEMORY"] = str(int(name == "shared memory"))
    everyone, key = [f"member{each}" for each in range(n)], [time.monotonic_ns()]
    dist.broadcast_object_list(key)
    store = dist.PrefixStore(str(key), get_store(dist.group.WORLD))
    peers = pc.Peers(everyone, everyone[rank], f"127.0.0.1:{os.environ['MASTER_PORT']}/{key}", 60, token="sesame")
    (members,) = members_of(peers if name == "sockets" else None)
    assert members.store is not None  # `Peers` connect at the first access
    return partial(open_transport, name, members, store)


def open_transport(name, members, store):
    if name == "nccl":
        return choice.connect_device(members, range(members.size), store, torch.device(DEVICE), lambda: False)
    with mock.patch.dict(os.environ, PTCOLLECT_CONNECTIONS="3" if name == STRIPED else ""):
        transport = choice.connect_host(members, store, lambda: False, lambda: False)
    assert transport.name.startswith(name)
    return transport


def draw_message(source, target, size, device=CPU):
    generator = torch.Generator().manual_seed(1000 * source + 10 * target + size)
    return torch.randint(256, (size,), dtype=torch.uint8, generator=generator).to(device)


def wait(operations):
    for operation in operations:
        operation.wait()


def check_all_pairs_exchange_every_size(transport, rank, n):
    peers = [peer for peer in range(n) if peer != rank]
    for size in SIZES:
        send = {peer: draw_message(rank, peer, size, transport.device) for peer in peers}
        own = torch.zeros(size, dtype=torch.uint8, device=transport.device)
        buffers = {peers[0]: own}
        wait(transport.exchange(send, dict.fromkeys(peers, size), buffers, 0))
        assert buffers[peers[0]] is own
        assert all(torch.equal(buffers[peer].cpu(), draw_message(peer, rank, size)) for peer in peers)


def check_a_packet_can_be_forwarded(transport, rank, n):
    left, right, size = (rank - 1) % n, (rank + 1) % n, 50_000
    packet = draw_message(rank, 0, size, transport.device)
    for _ in range(n - 1):
        buffers = {}
        wait(transport.exchange({right: packet}, {left: size}, buffers, 1))
        packet = buffers[left]
    assert torch.equal(packet.cpu(), draw_message(right, 0, size))


def check_sent_memory_may_change_and_received_memory_stays(transport, rank, n):
    left, right, size = (rank - 1) % n, (rank + 1) % n, 70_000
    message, received = torch.empty(size, dtype=torch.uint8, device=transport.device), [{} for _ in range(20)]
    for index, buffers in enumerate(received):
        wait(transport.exchange({right: message.fill_(10 * index + rank)}, {left: size}, buffers, 0))
    assert [each[left].cpu().unique().tolist() for each in received] == [[10 * index + left] for index in range(20)]


def check_messages_of_one_tag_arrive_in_order(transport, rank, n):
    left, right, received = (rank - 1) % n, (rank + 1) % n, [{} for _ in SIZES]
    messages = [draw_message(rank, right, size, transport.device) for size in SIZES]
    started = [
        transport.exchange({right: message}, {left: len(message)}, buffers, 5)
        for message, buffers in zip(messages, received, strict=True)
    ]
    for operations, buffers, size in zip(started, received, SIZES, strict=True):
        wait(operations)
        assert torch.equal(buffers[left].cpu(), draw_message(left, rank, size))


def check_all_reduce_sums_in_place(transport, rank, n):
    tensor = (torch.arange(1001.0) * (rank + 1)).to(transport.device)
    wait(transport.all_reduce(tensor))
    assert torch.equal(tensor.cpu(), torch.arange(1001.0) * n * (n + 1) / 2)


def check_tags_match_in_any_order(transport, rank, n):
    left, right, tags = (rank - 1) % n, (rank + 1) % n, range(300)  # more than a socket holds
    received, messages = {tag: {} for tag in tags}, [draw_message(rank, tag, 4000) for tag in tags]
    order = tags if rank % 2 else reversed(tags)
    for operations in [transport.exchange({right: messages[tag]}, {left: 4000}, received[tag], tag) for tag in order]:
        wait(operations)
    assert all(torch.equal(received[tag][left], draw_message(left, tag, 4000)) for tag in tags)


def check_closing_fails_the_peers_at_once(transport, rank, n):
    operations = transport.exchange({}, {0: 5000}, {}, 0) if rank else []
    dist.barrier()
    if rank == 0:
        transport.close()
    else:
        with pytest.raises(RuntimeError, match=r"closed|reset"):
            wait(operations)


def check_silence_ends_at_the_timeout(transport, rank, n):
    transport.set_timeout(timedelta(seconds=0.2))
    if rank == 0:
        with pytest.raises(RuntimeError, match=r"[Tt]imed out"):
            wait(transport.exchange({}, {1: 8}, {}, 0))


ANY_TRANSPORT = (
    check_all_pairs_exchange_every_size,
    check_a_packet_can_be_forwarded,
    check_sent_memory_may_change_and_received_memory_stays,
    check_messages_of_one_tag_arrive_in_order,
    check_all_reduce_sums_in_place,
)
ON_THE_HOST = (check_tags_match_in_any_order, check_closing_fails_the_peers_at_once, check_silence_ends_at_the_timeout)
"""Stream-ordered backends have no tags, and only the engine's watcher notices their failures."""


def run_checks(rank, n, name, checks):
    for check in checks:
        transport = connect(name, rank, n)
        check(transport, rank, n)
        dist.barrier()
        transport.flush()
        transport.close()


@pytest.mark.parametrize("check", ANY_TRANSPORT + ON_THE_HOST, ids=lambda check: check.__name__)
@pytest.mark.parametrize("name", HOST_TRANSPORTS)
def test_each_cpu_transport_satisfies_the_transport_contract(name, check):
    ranks.run(3, run_checks, {"name": name, "checks": [check]})


def check_resources(rank, n, name):
    start, resources = prepare_connection(name, rank, n), Resources()
    transport = start()
    check_all_pairs_exchange_every_size(transport, rank, n)
    threads, per_peer, further = LIMITS[name]
    resources.assert_at_most(threads, per_peer * (n - 1) + further)
    check_all_reduce_sums_in_place(transport, rank, n)
    dist.barrier()
    transport.close()
    del transport
    resources.assert_at_most(0, 0)


@needs_proc
@pytest.mark.parametrize("name", HOST_TRANSPORTS)
def test_threads_and_descriptors_are_bounded_and_released_on_close(name):
    ranks.run(3, check_resources, {"name": name}, new=True)  # an earlier transport would share its threads


def check_reset(rank, n, name):
    start, resources = prepare_connection(name, rank, n), Resources()
    transport, peer = start(), 1 - rank

    def exchange_on_every_connection():
        for tag in range(100):
            wait(transport.exchange({peer: draw_message(rank, peer, 5000)}, {peer: 5000}, buffers := {}, tag))
            assert torch.equal(buffers[peer], draw_message(peer, rank, 5000))

    exchange_on_every_connection()
    own, connections_by_rank = resources.list_connections(), [None] * n
    dist.all_gather_object(connections_by_rank, list(own.values()))
    if rank == 0:  # Unix sockets sort first: shared memory sends nothing over TCP
        shared = [
            key
            for key, (family, local, remote) in own.items()
            if local != remote and (family, remote, local) in connections_by_rank[1]
        ]
        break_connection(min(shared, key=own.get))
    dist.barrier()
    causes = "closed|reset|Broken pipe"
    if name == "gloo":  # if rank 1 sends before it sees the reset, only the timeout ends the send of rank 0
        transport.set_timeout(timedelta(seconds=2))
        causes += "|Timed out|timeout"
    with closing(transport), pytest.raises(RuntimeError, match=causes):
        exchange_on_every_connection()
    run_checks(rank, n, name, [check_all_pairs_exchange_every_size])


@needs_proc
@pytest.mark.parametrize("name", HOST_TRANSPORTS)
def test_one_reset_connection_fails_both_ranks_and_they_can_connect_again(name):
    ranks.run(2, check_reset, {"name": name})


@needs_gloo_tcp
@ranks.on_ranks(3)
def test_a_first_all_reduce_fails_when_one_peer_has_closed(rank, n):
    with closing(connect(STRIPED, rank, n)) as transport:
        dist.barrier()
        if rank == 0:
            transport.close()
        elif rank == 1:  # rank 2 stays connected
            with pytest.raises(RuntimeError, match=r"no rank has set the key|did not join the rendezvous|closed"):
                wait(transport.all_reduce(torch.ones(3)))
        dist.barrier()


@pytest.mark.skipif(DEVICE == "cpu", reason="needs a device")
def test_the_nccl_transport_satisfies_the_transport_contract():
    run_on_device(3, run_checks, name="nccl", checks=ANY_TRANSPORT)


@needs_gloo_tcp
@ranks.on_ranks(2, name=["gloo", "shared memory"] if IS_LINUX else ["gloo"])
def test_closing_does_not_wait_for_a_collective_that_never_ends(rank, n, name):
    # gloo fails to wake about one collective in twenty whose connection closes. Here a callback holds its thread.
    transport, released = connect(name, rank, n), threading.Event()
    start = GlooTransport._start_all_reduce

    def start_and_hold(self, tensor):
        work = start(self, tensor)
        work.get_future().add_done_callback(lambda _: released.wait())
        return work

    if rank == 0:
        with mock.patch.object(GlooTransport, "_start_all_reduce", start_and_hold):
            operations = transport.all_reduce(torch.ones(3))
        transport.close()
        released.set()
        with pytest.raises(RuntimeError, match=r"closure|closed|[Tt]imed out"):
            wait(operations)
    dist.barrier()
    transport.close()
