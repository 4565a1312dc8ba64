"""Assembles the messages from one peer out of the frames on its connections."""

from __future__ import annotations

import socket
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from time import monotonic

import torch
from torch import Tensor

from ptcollect.engine.distributed.transports.frames import HEADER, NOTICE, FramedMessage, describe_error
from ptcollect.engine.distributed.transports.poller import Poller
from ptcollect.engine.distributed.transports.transport import CPU
from ptcollect.kernels.pool import allocate

DRAIN_SECONDS = 5.0
"""How long the remaining connections may be idle after one has ended. A NAT may reset only one side."""

_BUFFER_BYTES = 64 << 10  # shorter reads go through a buffer, so that one system call takes several frames
_MAX_READ = 1 << 30  # macOS refuses a read of 2 GiB
_READS_PER_TURN = 8  # after which the other connections are served


@dataclass(eq=False)
class _Connection:
    """A connection and the frame that is arriving on it."""

    stream: socket.socket
    header: memoryview
    unfilled: memoryview
    """The rest of the header, or of the payload if there is a `message`."""
    message: FramedMessage | None = None


class Receiver:
    """The receiving half of a channel. All methods but `receive` run on the thread of `poller`.

    Args:
        streams: the connections.
        poller: the receiving thread.
        on_bytes: called whenever bytes arrive, and told whether they are payload.
        on_end: called with the cause whenever a connection ends.
        on_stop: called once, when the connections are no longer read.
    """

    def __init__(
        self,
        streams: Sequence[socket.socket],
        poller: Poller,
        on_bytes: Callable[[bool], None],
        on_end: Callable[[Exception], None],
        on_stop: Callable[[], None],
    ) -> None:
        self._poller, self._on_bytes, self._on_end, self._on_stop = poller, on_bytes, on_end, on_stop
        headers = [memoryview(bytearray(HEADER.size)) for _ in streams]
        self._open = set(map(_Connection, streams, headers, headers))
        self._buffer = memoryview(bytearray(_BUFFER_BYTES))
        self._lock = threading.Lock()
        self._counts: Counter[int] = Counter()
        self._incoming: dict[tuple[int, int], FramedMessage] = {}
        self._error = ""  # why the first connection ended
        self.is_stopped = False

    def start(self) -> None:
        """Read frames as they arrive, so that a send never waits for its receive."""
        for connection in self._open:
            self._poller.watch(connection.stream, self, partial(self._read, connection))

    def receive(self, size: int, buffer: Tensor | None, tag: int) -> FramedMessage:
        """Start receiving the next message of `tag`. If it has begun to arrive, `buffer` is not used."""
        with self._lock:
            self._counts[tag] += 1
            message = self._find_message(key := (tag, self._counts[tag]), size, buffer)
            message.is_posted = True
            if message.data.nbytes != size:
                message.fail(f"message size mismatch: the peer sent {message.data.nbytes} bytes")
            elif message.remaining and self.is_stopped:
                message.fail(self._error)
            if self.is_stopped or not message.remaining:
                del self._incoming[key]
        return message

    def stop(self, error: Exception) -> None:
        """Stop reading, and fail the incomplete messages. Complete ones can still be received."""
        if self.is_stopped:
            return
        self._poller.deadlines.pop(self, None)
        while self._open:
            connection = self._open.pop()
            self._poller.unwatch(connection.stream)
        with self._lock:
            self._error, self.is_stopped = self._error or describe_error(error), True
            for key, message in list(self._incoming.items()):
                if message.remaining:
                    message.fail(self._error)
                    del self._incoming[key]  # a traceback may keep the channel alive
        self._on_stop()

    def _find_message(self, key: tuple[int, int], size: int, buffer: Tensor | None = None) -> FramedMessage:
        if key not in self._incoming:
            self._incoming[key] = FramedMessage(allocate(size, torch.uint8, CPU) if buffer is None else buffer)
        return self._incoming[key]

    def _read(self, connection: _Connection) -> None:
        for _ in range(_READS_PER_TURN):
            if self.is_stopped or not self._read_once(connection):
                return

    def _read_once(self, connection: _Connection) -> bool:
        """Read once from `connection`, and return whether more bytes may be waiting."""
        is_direct = len(connection.unfilled) >= _BUFFER_BYTES
        target = connection.unfilled[:_MAX_READ] if is_direct else self._buffer
        try:
            count = connection.stream.recv_into(target)
        except BlockingIOError:
            return False
        except OSError as error:
            self._end_connection(connection, error.with_traceback(None))
            return False
        if not count:
            self._end_connection(connection, EOFError())
            return False
        if self._error:
            self._poller.deadlines[self] = monotonic() + DRAIN_SECONDS
        if is_direct:
            self._advance(connection, count)
        else:
            data = target[:count]
            while data:
                length = min(len(data), len(connection.unfilled))
                connection.unfilled[:length], data = data[:length], data[length:]
                self._advance(connection, length)
        return count == len(target)

    def _advance(self, connection: _Connection, count: int) -> None:
        connection.unfilled = connection.unfilled[count:]
        self._on_bytes(connection.message is not None)
        if connection.unfilled:
            return
        tag, index, size, offset, length = HEADER.unpack(connection.header)
        if (message := connection.message) is not None:
            connection.message, connection.unfilled = None, connection.header
            with self._lock:
                message.remaining -= length
                if not message.remaining:
                    message.ended.set()
                    if message.is_posted:
                        del self._incoming[tag, index]
        elif connection.header == NOTICE:
            connection.unfilled = connection.header
        else:
            with self._lock:
                message = self._find_message((tag, index), size)
            if size != message.data.nbytes:
                message.fail(f"message size mismatch: the peer sent {size} bytes")
            if message.error or not 0 <= offset < offset + length <= size:
                raise ValueError(message.error or "the peer sent a malformed frame")
            connection.message, connection.unfilled = message, message.view[offset : offset + length]

    def _end_connection(self, connection: _Connection, error: Exception) -> None:
        self._poller.unwatch(connection.stream)
        self._open.remove(connection)
        self._error = self._error or describe_error(error)
        self._poller.deadlines[self] = monotonic() + DRAIN_SECONDS
        self._on_end(error)
        if not self._open:
            self.stop(error)
