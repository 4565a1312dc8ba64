"""Setting up the socket transport: which addresses it uses, and that a failure is prompt and leaves nothing open."""

import errno
import itertools
import os
import select
import socket
import threading
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from ptcollect.engine.distributed import addresses as interfaces
from ptcollect.engine.distributed.addresses import resolve_address
from ptcollect.engine.distributed.connections import start_dial
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.transports import dialing
from ptcollect.engine.distributed.transports.dialing import Place, UnreachableError, connect_peers
from ptcollect.engine.distributed.transports.sockets import SocketTransport
from ptcollect.foundation.torch_internals.groups import get_store
from tests.support import ranks
from tests.support.descriptors import Resources, list_descriptors
from tests.support.platforms import needs_loopback_aliases, needs_posix, needs_proc
from tests.support.ranks import on_ranks

HOUR = timedelta(hours=1)
"""A rank that waits for a timeout counts as hung."""


def connect(rank, n, attempt="", host="127.0.0.1"):
    store = dist.PrefixStore(f"dialing{attempt}", get_store(dist.group.WORLD))
    rendezvous = Rendezvous(store, rank, "abc"[:n], HOUR.total_seconds(), lambda: False)
    return connect_peers(rendezvous, Place(host), HOUR.total_seconds(), connections=4)


def check_sum(transport, n):
    for operation in transport.all_reduce(tensor := torch.ones(100_000)):
        operation.wait()
    assert tensor.eq(n).all()


def check_connections(rank, n, connections):
    with closing(SocketTransport(rank, connections, HOUR)) as transport:
        check_sum(transport, n)
        dist.barrier()


def count_threads_of_three_groups(rank, n):
    with mock.patch.object(threading.Thread, "start", autospec=True, side_effect=threading.Thread.start) as start:
        transports = [SocketTransport(rank, connect(rank, n, attempt), HOUR) for attempt in range(3)]
        for transport in transports:  # the later ones outlive the one that started the threads
            check_sum(transport, n)
            dist.barrier()
            transport.close()
    return start.call_count, sum(call.args[0].is_alive() for call in start.call_args_list)


def test_all_socket_transports_of_a_process_share_two_threads():
    assert ranks.run(3, count_threads_of_three_groups, new=True) == [(2, 0)] * 3


def refuse_threads(rank, n):
    for allowed in (0, 1):
        resources, start, starts = Resources(), threading.Thread.start, itertools.count()
        connections = connect(rank, n, allowed)

        def start_if_allowed(thread, allowed=allowed, start=start, starts=starts):
            if next(starts) >= allowed:
                raise RuntimeError("can't start new thread")
            start(thread)

        with (
            mock.patch.object(threading.Thread, "start", start_if_allowed) if rank == 1 else nullcontext(),
            pytest.raises(RuntimeError, match="can't start" if rank == 1 else "closed by peer"),
        ):
            check_sum(SocketTransport(rank, connections, HOUR), n)
        resources.assert_at_most(0, 0)
    check_connections(rank, n, connect(rank, n))


@needs_proc
def test_a_thread_that_cannot_start_fails_all_ranks_and_leaks_nothing():
    ranks.run(3, refuse_threads, new=True)


@contextmanager
def leave_descriptors(count):
    import resource  # not on Windows

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    used = {number for number, _ in list_descriptors()}
    free = (number for number in itertools.count() if number not in used)
    resource.setrlimit(resource.RLIMIT_NOFILE, (next(itertools.islice(free, count, None)), limits[1]))
    try:
        with mock.patch.object(os, "sysconf", return_value=1024):  # as if the user's files had taken the others
            yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def run_out_of_descriptors(rank, n):
    outcomes = []
    for count in range(15):  # rank 1 both dials and accepts
        resources = Resources()
        try:
            with leave_descriptors(count) if rank == 1 else nullcontext():
                transport = SocketTransport(rank, connect(rank, n, count), HOUR)
            with closing(transport):
                check_sum(transport, n)
                transport.flush()
            outcomes.append("connected")
        except UnreachableError as error:
            outcomes.append("unreachable" if os.strerror(errno.EMFILE) in str(error) else str(error))
        except (OSError, RuntimeError):
            outcomes.append("failed")
        resources.assert_at_most(0, 0)
    return outcomes


@needs_proc
def test_running_out_of_descriptors_at_any_point_fails_all_ranks_and_leaks_nothing():
    # The handshake takes a selector, a listener and 8 connections; the two threads take 3 descriptors each.
    expected = ["unreachable"] * 10 + ["failed"] * 4 + ["connected"]
    assert ranks.run(3, run_out_of_descriptors, new=True) == [expected] * 3


@on_ranks(3)
def test_a_refused_connection_on_one_rank_raises_on_all_ranks(rank, n):
    with (
        mock.patch.object(dialing, "start_dial", side_effect=ConnectionRefusedError("no") if rank == 2 else start_dial),
        pytest.raises(UnreachableError, match=r"c cannot connect to a at 127.0.0.1, port \d+: no"),
    ):
        connect(rank, n)


@on_ranks(2)
def test_refused_socket_options_are_not_fatal(rank, n):
    connections = connect(rank, n)
    with mock.patch.object(socket.socket, "setsockopt", side_effect=OSError(errno.ENOPROTOOPT, "refused")):
        check_connections(rank, n, connections)


@on_ranks(2)
def test_unauthenticated_connections_do_not_block_the_handshake_and_are_limited(rank, n):
    strangers = []

    def dial_after_strangers(family, address):
        if not strangers:
            strangers.extend(stack.enter_context(socket.create_connection(address)) for _ in range(7))
            assert [stranger.recv(1) for stranger in strangers[:2]] == [b""] * 2  # there is room for 4 + 1
            strangers[2].sendall(b"G")
            strangers[3].sendall(bytes(dialing._HELLO.size))
            assert strangers[3].recv(1) == b""
            assert not select.select([strangers[2]], [], [], 0)[0]  # its incomplete hello was not waited out first
        return start_dial(family, address)

    limits = {"MAX_PER_PROCESS": 8, "_MAX_STRANGERS": 1, "_streams": set()}
    with ExitStack() as stack, mock.patch.multiple(dialing, start_dial=dial_after_strangers, **limits):
        check_connections(rank, n, connect(rank, n))


@needs_posix
@on_ranks(2)
def test_a_forked_child_holds_no_connection(rank, n):
    connections = connect(rank, n)
    with closing(SocketTransport(rank, connections, HOUR)) as transport:
        if not (child := os.fork()):
            with suppress(BaseException):
                transport.close()
            os._exit(sum(stream.fileno() >= 0 for stream in connections.streams[1 - rank]))
        assert os.waitpid(child, 0)[1] == 0
        check_sum(transport, n)
        dist.barrier()


@contextmanager
def pretend_interfaces(**texts):
    found = [
        interfaces.Address(name, socket.AF_INET6 if ":" in text else socket.AF_INET, text, is_running=True)
        for name in texts
        for text in texts[name].split()
    ]
    with (
        mock.patch.object(interfaces, "list_addresses", return_value=found),
        mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME=",".join(texts)),
    ):
        yield


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        ({"a": "2001:db8::5 192.0.2.1"}, "192.0.2.1"),
        ({"a": "169.254.0.7"}, "169.254.0.7"),
        ({"a": "fe80::1 2001:db8::5"}, "2001:db8::5"),
        ({"a": "fe80::1"}, ""),
        ({"a": "", "b": "192.0.2.1", "c": "2001:db8::5", "d": "192.0.2.1"}, "192.0.2.1,2001:db8::5"),
    ],
)
def test_each_interface_gives_one_usable_address(texts, expected):
    with pretend_interfaces(**texts):
        assert resolve_address({}) == expected


def has_ipv6_loopback():
    return any(each.text == "::1" for each in interfaces.list_addresses())


@pytest.mark.skipif(not has_ipv6_loopback(), reason="needs ::1")
@on_ranks(2)
def test_ranks_connect_over_an_ipv6_only_interface(rank, n):
    with pretend_interfaces(a="fe80::1 ::1"):
        connections = connect(rank, n, host=resolve_address({}))
    assert [stream.family for stream in connections.streams[1 - rank]] == [socket.AF_INET6] * 4
    check_connections(rank, n, connections)


@needs_loopback_aliases
@on_ranks(2, second=("reachable", "refusing", "silent"))
def test_connections_are_spread_over_the_reachable_interfaces(rank, n, second):
    with ExitStack() as stack:
        obstacle = stack.enter_context(socket.socket())
        obstacle.bind(("127.0.0.1", 0))
        if second == "silent":  # a full queue drops further requests
            obstacle.listen(0)
            stack.enter_context(socket.create_connection(obstacle.getsockname()))

        def dial(family, address):
            is_blocked = second != "reachable" and address[0] == "127.0.0.2"
            return start_dial(family, obstacle.getsockname() if is_blocked else address)

        stack.enter_context(pretend_interfaces(a="127.0.0.1", b="127.0.0.2"))
        stack.enter_context(mock.patch.multiple(dialing, start_dial=dial, _ADDRESS_SECONDS=1.0))
        connections = connect(rank, n, host=resolve_address({}))
    hosts = [(stream.getpeername() if rank else stream.getsockname())[0] for stream in connections.streams[1 - rank]]
    assert hosts.count("127.0.0.2") == (2 if second == "reachable" else 0)
    check_connections(rank, n, connections)
