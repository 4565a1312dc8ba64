"""Cuts the messages to one peer into frames, and spreads them over its connections.

Each connection takes the next frame of the oldest message when it has room, and sizes its frames by its own rate. A
connection that has lost a packet therefore carries less, and delays the end of a message little.
"""

from __future__ import annotations

import socket
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from ptcollect.runtime.connections import NO_SIGNAL, set_option
from ptcollect.runtime.transports.frames import HEADER, NOTICE, Message, describe_error
from ptcollect.runtime.transports.poller import Poller

_MIN_FRAME, _MAX_FRAME = 4 << 10, 1 << 20
_FRAME_SECONDS = 0.02
_MAX_JOINED = 64 << 10  # bytes of a frame that is copied behind its header, to save a packet
_MAX_WRITE = 1 << 30  # macOS refuses a send of 2 GiB


@dataclass(eq=False)
class _Connection:
    """A connection and its latest frame."""

    stream: socket.socket
    position: int
    frame_size: int = _MAX_WRITE
    unsent: list[memoryview] = field(default_factory=list)
    message: Message | None = None
    length: int = 0
    began: float = 0.0


class Sender:
    """The sending half of a channel. All methods run on the thread of `poller`."""

    def __init__(self, streams: Sequence[socket.socket], poller: Poller) -> None:
        self._poller, self._error = poller, ""
        self._connections = [_Connection(stream, position) for position, stream in enumerate(streams)]
        self._idle = list(self._connections)  # the longest idle first
        self._width = len(streams)  # the other connections only receive
        self._outgoing: deque[tuple[int, int, int, Message | None]] = deque()  # tag, index, offset; None is a notice
        self._counts: Counter[int] = Counter()
        self._is_striped = len(streams) > 1
        for connection in self._connections if self._is_striped else ():
            _set_frame_size(connection, _MIN_FRAME)

    def send(self, message: Message, tag: int, width: int) -> None:
        """Queue `message`, and from now on send on the first `width` connections."""
        if self._error:
            message.fail(self._error)
            return
        self._width = width
        self._counts[tag] += 1
        self._outgoing.append((tag, self._counts[tag], 0, message))
        self._use_idle_connections()

    def send_notice(self) -> None:
        """Queue a notice ahead of all messages."""
        if not self._error:
            self._outgoing.appendleft((0, 0, 0, None))
            self._use_idle_connections()

    def stop(self, error: Exception) -> None:
        """Fail the unsent messages, and end every connection behind the bytes that the kernel has."""
        if self._error:
            return
        self._error = describe_error(error)
        for message in [each.message for each in self._connections] + [each[-1] for each in self._outgoing]:
            if message is not None:
                message.fail(self._error)
        self._outgoing.clear()
        for connection in self._connections:
            connection.message, connection.unsent = None, []
            self._poller.unwatch(connection.stream)
            with suppress(OSError):
                connection.stream.shutdown(socket.SHUT_WR)

    def _use_idle_connections(self) -> None:
        for connection in [each for each in self._idle if each.position < self._width]:
            if not self._outgoing:
                break
            self._start_frame(connection)
            if connection.unsent or self._outgoing or self._is_striped:
                self._idle.remove(connection)
                self._poller.watch(connection.stream, self, partial(self._resume, connection))

    def _resume(self, connection: _Connection) -> None:
        if self._error:
            return
        if connection.unsent:
            self._write(connection)
            return
        if self._is_striped:
            # By the wall clock, a thread that is short of CPU or the GIL would shrink its frames and fall further back.
            _adapt_frame_size(connection, self._poller.idle_seconds - connection.began)
        if self._outgoing and connection.position < self._width:
            self._start_frame(connection)
        else:
            self._poller.unwatch(connection.stream)
            self._idle.append(connection)

    def _start_frame(self, connection: _Connection) -> None:
        tag, index, offset, message = self._outgoing.popleft()
        connection.message, connection.began = message, self._poller.idle_seconds
        if message is None:
            connection.length, connection.unsent = 0, [memoryview(NOTICE)]
        else:
            payload = message.view[offset : offset + connection.frame_size]
            connection.length = length = len(payload)
            if offset + length < len(message.view):
                self._outgoing.appendleft((tag, index, offset + length, message))
            header = HEADER.pack(tag, index, len(message.view), offset, length)
            is_joined = length <= _MAX_JOINED
            connection.unsent = [memoryview(header + payload)] if is_joined else [memoryview(header), payload]
        self._write(connection)

    def _write(self, connection: _Connection) -> None:
        unsent = connection.unsent
        while unsent:
            try:
                count = connection.stream.send(unsent[0], NO_SIGNAL)
            except BlockingIOError:
                return
            if count < len(unsent[0]):
                unsent[0] = unsent[0][count:]
                return
            del unsent[0]
        message, connection.message = connection.message, None
        if message is not None:
            message.remaining -= connection.length
            if not message.remaining:
                message.ended.set()


def _adapt_frame_size(connection: _Connection, seconds: float) -> None:
    size = connection.frame_size
    if seconds > 2 * _FRAME_SECONDS and size > _MIN_FRAME:
        _set_frame_size(connection, size // 2)
    elif seconds < _FRAME_SECONDS / 2 and connection.length == size < _MAX_FRAME:
        _set_frame_size(connection, 2 * size)


def _set_frame_size(connection: _Connection, size: int) -> None:
    connection.frame_size = size
    # Otherwise a slow connection takes megabytes into its buffer, which the others could have sent.
    set_option(connection.stream, socket.IPPROTO_TCP, "TCP_NOTSENT_LOWAT", size)
