"""The transport that sends CPU tensors between the ranks of one host through shared memory.

In each exchange, a rank sends every peer involved one short notification (a "notice") on a Unix socket. The notice
holds the tensor's location in shared memory, or the data itself if it is small, and says whether a receive has been
started. It also lists the peer's blocks that this rank has finished reading. Unlike a flag in memory, a socket message
cannot be reordered before those reads on any CPU. A closed socket shows that a peer is gone.
"""

from __future__ import annotations

import ctypes
import select
import socket
import struct
import threading
from array import array
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from time import monotonic

import torch
from torch import Tensor

from ptcollect.engine.distributed.transports.arena import Arena, Loan
from ptcollect.engine.distributed.transports.gloo import ConnectGloo, DeferredAllReduce
from ptcollect.engine.distributed.transports.transport import CPU, Operation, Transport, TransportError

_NOTICE = struct.Struct("=q?qqqq")  # tag, whether a receive was started, bytes sent, their `Loan`, loans returned
_INLINE_BYTES = 4096
_LARGE_BYTES = 1 << 20  # reusing a block of this size is worth some system calls
_MAX_RETURNS = 1024
_MAX_NOTICE_BYTES = _NOTICE.size + 8 * _MAX_RETURNS + _INLINE_BYTES
_NO_LOAN = Loan(0, 0)
_POLL_MILLISECONDS = 100
_CLOSED = "Connection closed by peer"

_Channel = tuple[int, int, bool]
"""A peer, a tag, and whether it is for messages or for the news that a receive was started."""
_Key = tuple[_Channel, int]
"""The n-th event on a channel."""


class SharedMemoryTransport(Transport):
    """A `Transport` over shared memory. All-reduces use gloo, which is connected when the first one is needed."""

    name = "shared memory"

    def __init__(
        self, arena: Arena, sockets: Mapping[int, socket.socket], timeout: timedelta, connect_gloo: ConnectGloo
    ) -> None:
        super().__init__(timeout)
        self._arena, self._sockets = arena, sockets
        self._collectives = DeferredAllReduce(connect_gloo, timeout)
        self._open_peers = set(sockets)
        self._returns = {peer: array("q") for peer in sockets}  # the numbers of loans for the next notice
        self._expected: Counter[_Channel] = Counter()
        self._arrived: Counter[_Channel] = Counter()
        self._inbox: dict[_Key, Tensor | None] = {}
        # During backward, one thread waits while another starts exchanges. A signal handler may close at any point.
        self._lock = threading.RLock()
        for connection in sockets.values():
            connection.setblocking(False)

    def allocate_packet(self, size: int) -> Tensor:
        """See `Transport.allocate_packet`."""
        if size >= _LARGE_BYTES:
            self._read_notices()
            self.return_loans()
        is_inline = size <= _INLINE_BYTES
        return torch.empty(size, dtype=torch.uint8, device=CPU) if is_inline else self._arena.allocate_bytes(size)

    def exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], buffers: dict[int, Tensor], tag: int
    ) -> list[Operation]:
        for peer in receive:  # the peer's returned loans may free blocks borrowed from it, which are returned below
            while self._read_notice(peer):
                pass
        operations = []
        for peer, size in receive.items():
            key = self._expect((peer, tag, True))
            wait = partial(self._receive, key, size, buffers)
            operations += [Operation("receiving", size, peer, wait, partial(self._has_arrived, key))]
            if peer not in send:
                self._notify(peer, (tag, True, 0, *_NO_LOAN))
        shared: dict[int, Tensor] = {}  # by id: a packet for several peers is copied once
        for peer, data in send.items():
            size, loan, payload = data.nbytes, _NO_LOAN, b""
            if size <= _INLINE_BYTES:
                payload = ctypes.string_at(data.data_ptr(), size)
            else:
                if id(data) not in shared:
                    shared[id(data)] = self._arena.share(data)
                loan = self._arena.lend(shared[id(data)])
            self._notify(peer, (tag, peer in receive, size, *loan), payload)
            # Waiting for the receive keeps a sender from running ahead and filling the memory.
            key = self._expect((peer, tag, False))
            operations += [Operation("sending", size, peer, partial(self._take, key), partial(self._has_arrived, key))]
        return operations

    def all_reduce(self, tensor: Tensor) -> list[Operation]:
        return self._collectives.start(tensor, self.has_lost_peer)

    def set_timeout(self, timeout: timedelta) -> None:
        super().set_timeout(timeout)
        self._collectives.set_timeout(timeout)

    def close(self) -> None:
        with self._lock:
            self._open_peers.clear()
            self._inbox.clear()
            for connection in self._sockets.values():
                with connection, suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)  # also for forked children that have inherited it
        self._arena.close()
        self._collectives.close()

    def _expect(self, channel: _Channel) -> _Key:
        self._expected[channel] += 1
        return channel, self._expected[channel]

    def _read_notices(self) -> None:
        for peer in self._sockets:
            while self._read_notice(peer):
                pass

    def has_lost_peer(self) -> bool:
        self._read_notices()
        return len(self._open_peers) < len(self._sockets)

    def _notify(self, peer: int, fields: tuple[int, ...], payload: bytes = b"") -> None:
        started = monotonic()
        while True:
            try:
                self._send_notice(peer, fields, payload)
            except BlockingIOError:
                self._poll(started, writing_to=peer)
            except OSError:
                raise TransportError(_CLOSED) from None
            else:
                return

    def _send_notice(self, peer: int, fields: tuple[int, ...], payload: bytes) -> None:
        with self._lock:
            returns = self._returns[peer]
            returns.extend(self._arena.pop_freed(peer, _MAX_RETURNS - len(returns)))
            notice = _NOTICE.pack(*fields, len(returns)) + returns.tobytes() + payload
            self._sockets[peer].send(notice, socket.MSG_NOSIGNAL)
            del returns[:]

    def return_loans(self) -> None:
        """Tell peers which of their large shared-memory blocks this rank has finished reading, so they can reuse them.

        If this waited for the next exchange, releasing a forwarded packet would take one exchange for each rank that it
        passed.
        """
        for peer in self._arena.list_freed_lenders(_LARGE_BYTES):
            with suppress(OSError):  # the socket is full or closed; a later notice takes them
                self._send_notice(peer, (0, False, 0, *_NO_LOAN), b"")

    def _has_arrived(self, key: _Key) -> bool:
        peer = key[0][0]
        while key not in self._inbox and self._read_notice(peer):
            pass
        return key in self._inbox or peer not in self._open_peers

    def _take(self, key: _Key) -> Tensor | None:
        started = monotonic()
        while not self._has_arrived(key):
            self._poll(started)
        try:
            return self._inbox.pop(key)
        except KeyError:
            raise TransportError(_CLOSED) from None

    def _receive(self, key: _Key, size: int, buffers: dict[int, Tensor]) -> None:
        data = self._take(key)
        assert data is not None  # noqa: S101
        self.return_loans()
        if data.nbytes != size:
            raise TransportError(f"message size mismatch: the peer sent {data.nbytes} bytes")
        if (buffer := buffers.setdefault(key[0][0], data)) is not data:
            ctypes.memmove(buffer.data_ptr(), data.data_ptr(), size)

    def _poll(self, started: float, writing_to: int | None = None) -> None:
        """Wait briefly for a notification on any peer's socket, and process those that arrive.

        All sockets are read, because full socket buffers could deadlock ranks that are sending to each other.
        """
        if monotonic() - started > self.timeout.total_seconds():
            raise TransportError(f"Timed out waiting {1000 * self.timeout.total_seconds():.0f}ms")
        with self._lock:
            poll, peers = select.poll(), {self._sockets[peer].fileno(): peer for peer in self._open_peers}
        for descriptor, peer in peers.items():
            poll.register(descriptor, select.POLLIN | (select.POLLOUT if peer == writing_to else 0))
        for descriptor, _ in poll.poll(_POLL_MILLISECONDS):
            self._read_notice(peers[descriptor])

    def _read_notice(self, peer: int) -> bool:
        """Read and process one notification from the socket of `peer`, and return whether more may be waiting."""
        with self._lock:
            if peer not in self._open_peers:
                return False
            try:
                notice = self._sockets[peer].recv(_MAX_NOTICE_BYTES)
            except BlockingIOError:
                return False
            except ConnectionResetError:  # the peer ended with notices unread; those that it sent are still queued
                return True
            if not notice:
                self._open_peers.discard(peer)
                return False
            tag, is_receiving, size, *loan, returns = _NOTICE.unpack_from(notice)
            for number in array("q", notice[_NOTICE.size : _NOTICE.size + 8 * returns]):
                self._arena.end_loan(number)
            if is_receiving:
                self._deliver((peer, tag, False), None)
            if size > _INLINE_BYTES:
                self._deliver((peer, tag, True), self._arena.borrow(peer, Loan(*loan), size))
            elif size:
                self._deliver((peer, tag, True), torch.frombuffer(bytearray(notice[-size:]), dtype=torch.uint8))
            return True

    def _deliver(self, channel: _Channel, data: Tensor | None) -> None:
        self._arrived[channel] += 1
        self._inbox[channel, self._arrived[channel]] = data
