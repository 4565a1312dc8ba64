"""Cuts the messages to one peer into frames, and spreads them over its connections.

Each connection takes the next frame of the oldest message when it has room, and sizes its frames by its own rate. A
connection that has lost a packet therefore carries less, and delays the end of a message little.
"""

from __future__ import annotations

import socket
import threading
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from ptcollect.engine.distributed.connections import NO_SIGNAL, enable_pacing, set_option
from ptcollect.engine.distributed.transports.frames import CLOSED, HEADER, NOTICE, FramedMessage, describe_error
from ptcollect.engine.distributed.transports.poller import Poller

_MIN_FRAME, _MAX_FRAME = 4 << 10, 1 << 20
_FRAME_SECONDS = 0.02
_MAX_JOINED = 64 << 10  # bytes of a frame that is copied behind its header, to save a packet
_MAX_WRITE = 1 << 30  # macOS refuses a send of 2 GiB

_Entry = tuple[int, int, int, FramedMessage | None]  # tag, index, offset; None is a notice


@dataclass(eq=False)
class _Connection:
    """A connection and its latest frame."""

    stream: socket.socket
    position: int
    frame_size: int = _MAX_WRITE
    unsent: list[memoryview] = field(default_factory=list)
    message: FramedMessage | None = None
    length: int = 0
    began: float = 0.0
    unchecked: int = 0
    """Bytes that `Sender.send` has written since the connection was last seen to have room."""


class Sender:
    """Sends messages to one peer over the TCP connections `streams`. `stop` must run on the thread of `poller`."""

    def __init__(self, streams: Sequence[socket.socket], poller: Poller) -> None:
        self._poller, self._error = poller, ""
        self._lock = threading.Lock()
        self._connections = [_Connection(stream, position) for position, stream in enumerate(streams)]
        self._idle = list(self._connections)  # the longest idle first
        self._width = len(streams)  # the other connections only receive
        self._outgoing: deque[_Entry] = deque()
        self._counts: Counter[int] = Counter()
        self._is_striped = len(streams) > 1
        for connection in self._connections if self._is_striped else ():
            _set_frame_size(connection, _MIN_FRAME)
            enable_pacing(connection.stream)

    def send(self, message: FramedMessage, tag: int, width: int) -> None:
        """Start sending `message`, and from now on send on the first `width` connections."""
        self._width = width
        self._counts[tag] += 1
        entry = tag, self._counts[tag], 0, message
        is_started = not self._outgoing and self._send_directly(entry, message.remaining)
        if not (is_started or self._poller.submit(self, partial(self._enqueue, entry))):
            message.fail(CLOSED)

    def send_notice(self) -> None:
        """Queue a heartbeat that tells the peer that this rank is still receiving data.

        It is sent ahead of all pending messages.
        """
        self._poller.submit(self, partial(self._enqueue, (0, 0, 0, None)))

    def stop(self, error: Exception) -> None:
        """Fail the unsent messages, and shut down writing on all connections. The kernel still sends buffered bytes."""
        with self._lock:
            if self._error:
                return
            self._error = describe_error(error)
            for message in [each.message for each in self._connections] + [each[-1] for each in self._outgoing]:
                if message is not None:
                    message.fail(self._error)
            self._outgoing.clear()
            self._idle.clear()
            for connection in self._connections:
                connection.message, connection.unsent = None, []
                self._poller.unwatch(connection.stream)
                with suppress(OSError):
                    connection.stream.shutdown(socket.SHUT_WR)

    def _send_directly(self, entry: _Entry, size: int) -> bool:
        """Send a short message from the calling thread if a connection has room, which saves waking another."""
        with self._lock:
            connection = next((each for each in self._idle if each.position < self._width), None)
            if connection is None or size > _MAX_FRAME or connection.unchecked + size > connection.frame_size // 2:
                return False
            self._idle.remove(connection)
            connection.unchecked += size if self._is_striped else 0
            with suppress(OSError):  # the poller repeats the write, and handles its error
                self._start_frame(connection, entry)
            if connection.unsent:
                self._poller.submit(self, partial(self._watch, connection))
            else:
                self._idle.append(connection)
        return True

    def _enqueue(self, entry: _Entry) -> None:
        with self._lock:
            message = entry[-1]
            if not self._error:
                self._outgoing.insert(0 if message is None else len(self._outgoing), entry)
            elif message is not None:
                message.fail(self._error)
            for connection in [each for each in self._idle if each.position < self._width]:
                if not self._outgoing:
                    break
                self._idle.remove(connection)
                self._start_frame(connection, self._outgoing.popleft())
                self._watch(connection)

    def _watch(self, connection: _Connection) -> None:
        if not self._error:
            self._poller.watch(connection.stream, self, partial(self._resume, connection))

    def _resume(self, connection: _Connection) -> None:
        with self._lock:
            if self._error:
                return
            if connection.unsent:
                self._write(connection)
                return
            connection.unchecked = 0
            if self._is_striped:
                # By the wall clock, a thread that is short of CPU time would shrink its frames and fall further behind.
                _adapt_frame_size(connection, self._poller.idle_seconds - connection.began)
            if self._outgoing and connection.position < self._width:
                self._start_frame(connection, self._outgoing.popleft())
            else:
                self._poller.unwatch(connection.stream)
                self._idle.append(connection)

    def _start_frame(self, connection: _Connection, entry: _Entry) -> None:
        tag, index, offset, message = entry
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
