"""Tests the socket transport's `Channel` and its I/O threads, over loopback connections that the tests control."""

import os
import signal
import socket
import struct
import threading
import time
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
import torch

from ptcollect.engine.distributed.transports import receiver
from ptcollect.engine.distributed.transports.channel import Channel
from ptcollect.engine.distributed.transports.frames import HEADER
from tests.support.platforms import needs_linux, needs_posix
from tests.support.ranks import on_ranks

PATIENCE = 60.0


class Network(ExitStack):
    """A context manager that creates loopback connections and channels, and closes them on exit."""

    def connect(self, count):
        """Open `count` loopback TCP connections, and return the lists of client sockets and server sockets."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            pairs = [(socket.create_connection(listener.getsockname()), listener.accept()[0]) for _ in range(count)]
        for stream in (stream for pair in pairs for stream in pair):
            self.enter_context(stream).settimeout(PATIENCE)
        return map(list, zip(*pairs, strict=True))

    def open_channel(self, streams):
        channel = Channel(streams, lambda _: None)
        self.callback(lambda: channel.wait_until_closed(time.monotonic() + PATIENCE))
        self.callback(channel.close)
        return channel


@pytest.fixture
def network():
    with Network() as network:
        yield network


def make_bytes(size):
    return torch.arange(size).remainder(251).to(torch.uint8)


def wait_for_error(message):
    assert message.ended.wait(PATIENCE)
    return message.error


def check_delivery(source, target, size=300_000):
    sent, received = source.send(make_bytes(size), 7, source.width), target.receive(size, None, 7)
    assert (wait_for_error(sent), wait_for_error(received)) == ("", "")
    assert torch.equal(received.data, make_bytes(size))


def reset(stream):
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    stream.close()


@pytest.mark.parametrize("end", [reset, socket.socket.close], ids=["reset", "closed by a proxy"])
@pytest.mark.parametrize("notified", [(0,), (1,), (0, 1)], ids=["sender", "receiver", "both"])
def test_a_frame_lost_with_its_connection_fails_both_sides(network, monkeypatch, notified, end):
    monkeypatch.setattr(receiver, "DRAIN_SECONDS", 3600.0 if len(notified) == 2 else 0.1)
    (outer, middle), direct = network.connect(2), network.connect(2)
    channels = [network.open_channel([first, *others]) for first, others in zip(outer, direct, strict=True)]
    waits = [channel.receive(8, None, 0) for channel in channels]
    assert not wait_for_error(channels[0].send(make_bytes(8), 0, 1))
    assert len(middle[0].recv(100)) == HEADER.size + 8
    for side in notified:
        end(middle[side])
    assert all("closed by peer" in wait_for_error(message) for message in waits)
    for channel in channels:
        channel.wait_until_closed(time.monotonic() + PATIENCE)
        assert "closed by peer" in wait_for_error(channel.send(make_bytes(8), 0, 3))


@pytest.mark.parametrize("end", [reset, socket.socket.close], ids=["reset", "closed"])
def test_data_on_slower_connections_is_delivered_after_the_peer_closes_one(network, monkeypatch, end):
    monkeypatch.setattr(receiver, "DRAIN_SECONDS", 3600.0)
    near, (fast, slow) = network.connect(2)
    channel = network.open_channel(near)
    posted = channel.receive(2, None, 0)
    end(fast)
    assert slow.recv(1) == b""  # the channel has noticed
    slow.sendall(HEADER.pack(0, 1, 2, 0, 2) + b"ab" + HEADER.pack(0, 2, 2, 0, 2) + b"cd")
    slow.close()
    channel.wait_until_closed(time.monotonic() + PATIENCE)
    messages = posted, channel.receive(2, None, 0)
    assert [(wait_for_error(each), bytes(each.view)) for each in messages] == [("", b"ab"), ("", b"cd")]
    assert "closed by peer" in wait_for_error(channel.receive(2, None, 0))


def test_a_frame_may_arrive_byte_by_byte(network):
    (near, (far,)), arrivals = network.connect(1), threading.Semaphore(0)
    channel = Channel(near, lambda _: arrivals.release())
    for byte in bytes(HEADER.size) + HEADER.pack(0, 1, 3, 0, 3) + b"abc":
        far.send(bytes([byte]))
        assert arrivals.acquire(timeout=PATIENCE)
    channel.close()
    channel.wait_until_closed(time.monotonic() + PATIENCE)
    message = channel.receive(3, None, 0)
    assert (wait_for_error(message), bytes(message.view)) == ("", b"abc")


@pytest.mark.parametrize("count", [1, 3])
def test_a_peer_that_does_not_read_does_not_block_other_channels(network, count):
    stalled, far = network.connect(count)
    for stream in stalled:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 100_000)
    source, sizes = network.open_channel(stalled), [900_000, 100, 20_000_000, 1000]
    sent = [source.send(make_bytes(size), 0, count) for size in sizes]
    check_delivery(*map(network.open_channel, network.connect(2)))
    assert not sent[2].ended.is_set()
    target = network.open_channel(far)
    for size in sizes:
        assert not wait_for_error(message := target.receive(size, None, 0))
        assert torch.equal(message.data, make_bytes(size))


def test_an_error_while_reading_is_reported_and_spares_other_channels(network):
    source, target = map(network.open_channel, network.connect(2))
    others = list(map(network.open_channel, network.connect(2)))
    waits = [channel.receive(8, None, 1) for channel in (source, target)]
    with mock.patch.object(receiver, "allocate", side_effect=MemoryError("no room")):
        source.send(make_bytes(8), 0, 2)
        assert "no room" in wait_for_error(waits[1])
    assert "no room" in wait_for_error(target.receive(8, None, 0))
    assert "closed by peer" in wait_for_error(waits[0])
    check_delivery(*others)


def test_an_error_in_select_fails_the_pending_receive(network):
    source, target = map(network.open_channel, network.connect(1))
    check_delivery(source, target)
    message, selector = target.receive(8, None, 1), target._pollers.receiving._selector
    select = selector.select

    def select_among_few(timeout):
        if len(selector.get_map()) > 1:
            raise ValueError("too many file descriptors in select()")
        return select(timeout)

    with mock.patch.object(selector, "select", select_among_few):
        source.send_notice()
        assert "too many file descriptors" in wait_for_error(message)


@contextmanager
def record_signals(number):
    signals = []
    previous = signal.signal(number, lambda *_: signals.append(number))
    try:
        yield signals
    finally:
        signal.signal(number, previous)


@pytest.mark.skipif(not hasattr(socket, "MSG_NOSIGNAL"), reason="needs MSG_NOSIGNAL")
def test_a_send_on_a_broken_connection_raises_no_signal(network):
    near, _ = network.connect(1)
    near[0].shutdown(socket.SHUT_WR)
    with record_signals(signal.SIGPIPE) as signals:
        assert "Broken pipe" in wait_for_error(network.open_channel(near).send(make_bytes(8), 0, 1))
    assert not signals


@needs_posix
@on_ranks(2)
def test_a_forked_child_has_its_own_threads_and_leaves_the_parents_channels_open(rank, n):
    with Network() as network:
        channels = list(map(network.open_channel, network.connect(2)))
        check_delivery(*channels)
        if not (child := os.fork()):
            try:
                for channel in channels:
                    channel.close()
                    channel.wait_until_closed(time.monotonic() + 3600)
                check_delivery(*map(network.open_channel, network.connect(2)))
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        check_delivery(*channels)


@needs_linux("only Linux paces a socket")
@pytest.mark.parametrize("count", [1, 3])
def test_tcp_pacing_is_enabled_only_with_several_connections_per_peer(network, count):
    """Check that a channel enables TCP pacing on its sockets only if it has more than one connection.

    The test reads each socket's maximum pacing rate, because Linux paces a socket when that rate is not the default.
    """

    def read_maximum_rate(stream):
        return struct.unpack("112xQ", stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 120))[0]

    near, far = network.connect(count)
    network.open_channel(near)
    assert [read_maximum_rate(stream) < read_maximum_rate(far[0]) for stream in near] == [count > 1] * count
    assert min(map(read_maximum_rate, near)) > 10e9 / 8
