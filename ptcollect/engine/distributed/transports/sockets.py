"""The transport for CPU tensors over plain TCP sockets, used for `Peers`, high-latency links and non-Linux systems.

Unlike gloo, it sends without waiting for the receiver, uses several connections per peer, can listen on a given port
and authenticate its peers, and times out on silence rather than on the length of a transfer.

A call ends with acknowledgments, so no rank runs ahead or exits with data queued. When one connection ends, both ranks
stop sending and read the others to their end, so a lost frame raises.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from functools import partial
from time import monotonic

import torch
from torch import Tensor

from ptcollect.engine.distributed.connections import close_stream, keep_alive
from ptcollect.engine.distributed.transports.channel import Channel
from ptcollect.engine.distributed.transports.dialing import Connections
from ptcollect.engine.distributed.transports.frames import FramedMessage
from ptcollect.engine.distributed.transports.transport import CPU, Operation, Transport, TransportError
from ptcollect.foundation.state.serialization import view_bytes

ConnectCollectives = Callable[[Callable[[], bool]], Transport]
"""Connects a transport for all-reduces, and gives up when its argument returns True."""

_SCATTER_TAG, _GATHER_TAG, _RECEIPT_TAG = -1, -2, -3
_UNCONFIRMED_BYTES = 32 << 10  # fewer leave the host at once, and are not worth half a round trip
_MAX_KEEPALIVE_SECONDS = 30.0
_FLUSH_SECONDS = 5.0
_CLOSE_SECONDS = 5.0


class _Activity:
    """Tracks the last time at which any rank is known to have received data, for the inactivity timeout.

    A rank that is receiving data sends heartbeats to all peers, which may be waiting for it to finish a slow transfer.
    Receiving a heartbeat triggers no further heartbeats, so a hung rank still causes a timeout.
    """

    def __init__(self, timeout: timedelta) -> None:
        self.timeout = timeout
        self.channels: list[Channel] = []
        self.last = self._last_notice = monotonic()

    def record(self, is_payload: bool) -> None:
        self.last = now = monotonic()
        if is_payload and now - self._last_notice > self.timeout.total_seconds() / 4:
            self._last_notice = now
            for channel in self.channels:
                channel.send_notice()


class SocketTransport(Transport):
    """A `Transport` for CPU tensors over TCP sockets.

    If `connect_collectives` is given, the first all-reduce calls it, and all-reduces use the transport that it returns.
    The transport owns `connections`, and closes them even if its construction fails.
    """

    is_eager = True

    def __init__(
        self,
        rank: int,
        connections: Connections,
        timeout: timedelta,
        connect_collectives: ConnectCollectives | None = None,
    ) -> None:
        super().__init__(timeout)
        self.name = f"sockets (up to {connections.most} per peer)" if connections.most > 1 else "sockets"
        self.round_trip = connections.round_trip
        self._rank, self._activity = rank, _Activity(timeout)
        self._connect_collectives = connect_collectives
        self._collectives: Transport | None = None
        self._channels: dict[int, Channel] = {}
        self._sent: Counter[int] = Counter()  # bytes by peer since the last receipt; the peer counts the same
        self._received: Counter[int] = Counter()
        # For a group that finished connecting after its caller gave up.
        self._finalizer = weakref.finalize(self, _close_channels, self._activity.channels)
        self._finalizer.atexit = False
        try:
            for peer, streams in connections.streams.items():
                for stream in streams:
                    keep_alive(stream, min(timeout.total_seconds() / 4, _MAX_KEEPALIVE_SECONDS))
                self._channels[peer] = Channel(streams, self._activity.record)
                self._activity.channels.append(self._channels[peer])
        except BaseException:
            for peer in connections.streams.keys() - self._channels.keys():
                for stream in connections.streams[peer]:
                    close_stream(stream)
            self.close()
            raise

    def exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], buffers: dict[int, Tensor], tag: int
    ) -> list[Operation]:
        operations = []
        if tag != _RECEIPT_TAG:
            self._received.update(receive)
            self._sent.update({peer: data.nbytes for peer, data in send.items()})
        for peer, size in receive.items():
            message = self._channels[peer].receive(size, buffers.get(peer), tag)
            finish = partial(self._finish_receive, message, buffers.setdefault(peer, message.data))
            operations.append(Operation("receiving", size, peer, finish, message.ended.is_set))
        # Connections to different peers also share the loss. Too many at once would overflow the link's queue.
        striped = sum([self._channels[peer].width > 1 for peer in send])
        for peer, data in send.items():
            channel = self._channels[peer]
            message = channel.send(data, tag, max(1, channel.width // max(1, striped)))
            operations.append(
                Operation("sending", data.nbytes, peer, partial(self._wait, message), message.ended.is_set)
            )
        return operations

    def confirm_delivery(self) -> list[Operation]:
        """Start exchanging acknowledgments with the peers.

        Without them, a sender could run several calls ahead of its receiver, or exit with its data still queued.
        """
        receipt = torch.zeros(1, dtype=torch.uint8, device=CPU)
        send, receive = dict.fromkeys(_pop_due(self._received), receipt), dict.fromkeys(_pop_due(self._sent), 1)
        return self.exchange(send, receive, {}, _RECEIPT_TAG)

    def all_reduce(self, tensor: Tensor) -> list[Operation]:
        """Start summing `tensor` over all ranks, in place.

        By default, a reduce-scatter starts now, and an all-gather follows when the caller waits.
        """
        if self._connect_collectives is not None:
            self._collectives = self._collectives or self._connect_collectives(self.has_lost_peer)
            return self._collectives.all_reduce(tensor)
        flat = tensor.contiguous().view(-1)
        chunks = dict(enumerate(flat.tensor_split(len(self._channels) + 1)))
        own = chunks.pop(self._rank)
        received = {peer: torch.empty_like(own, device=CPU) for peer in chunks}
        scatter = self._swap(chunks, received, _SCATTER_TAG)

        def gather() -> None:
            for chunk in received.values():
                own.add_(chunk)
            for operation in self._swap(dict.fromkeys(chunks, own), chunks, _GATHER_TAG):
                operation.wait()
            tensor.copy_(flat.view_as(tensor))

        return [*scatter, Operation("all-reducing", tensor.nbytes, None, gather)]

    def _swap(self, send: dict[int, Tensor], buffers: dict[int, Tensor], tag: int) -> list[Operation]:
        sizes = {peer: buffer.nbytes for peer, buffer in buffers.items() if buffer.nbytes}
        return self.exchange({peer: data for peer, data in send.items() if data.nbytes}, sizes, buffers, tag)

    def has_lost_peer(self) -> bool:
        return any(channel.is_closed for channel in self._channels.values())

    def _finish_receive(self, message: FramedMessage, buffer: Tensor) -> None:
        self._wait(message)
        if message.data is not buffer:
            view_bytes(buffer)[:] = message.view

    def _wait(self, message: FramedMessage) -> None:
        began, timeout = monotonic(), self.timeout.total_seconds()
        while not message.ended.is_set():
            if (left := max(began, self._activity.last) + timeout - monotonic()) <= 0:
                message.fail(f"timed out after {timeout:g} s of silence")
            message.ended.wait(left)
        if message.error:
            self.close()
            raise TransportError(message.error)
        self._activity.last = monotonic()

    def set_timeout(self, timeout: timedelta) -> None:
        super().set_timeout(timeout)
        self._activity.timeout = timeout
        if self._collectives is not None:
            self._collectives.set_timeout(timeout)

    def flush(self) -> None:
        """Wait until the peers have read all sent data.

        Call this before `close`: a closed TCP socket discards its unsent data if more bytes arrive.
        """
        for channel in self._channels.values():
            channel.stop_sending()
        self._wait_until_closed(self._activity.last + _FLUSH_SECONDS)

    def close(self) -> None:
        _close_channels(self._channels.values())
        self._finalizer.detach()
        self._wait_until_closed(monotonic() + _CLOSE_SECONDS)  # a frame may still be arriving in the caller's memory
        if self._collectives is not None:
            self._collectives.close()

    def _wait_until_closed(self, deadline: float) -> None:
        for channel in self._channels.values():
            channel.wait_until_closed(deadline)


def _close_channels(channels: Iterable[Channel]) -> None:
    for channel in channels:
        channel.close()


def _pop_due(unconfirmed: Counter[int]) -> list[int]:
    """Return the peers with enough unacknowledged bytes to need an acknowledgment, and reset their counts."""
    peers = [peer for peer, size in unconfirmed.items() if size >= _UNCONFIRMED_BYTES]
    for peer in peers:
        del unconfirmed[peer]
    return peers
