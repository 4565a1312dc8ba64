"""Tagged messages to and from one peer, striped over any number of TCP connections.

Each connection takes the next frame of the oldest message when it has room, and sizes its frames by its own rate. A
connection that has lost a packet therefore carries less, and delays the end of a message little.
"""

from __future__ import annotations

import ctypes
import selectors
import socket
import struct
import threading
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.kernels.pool import allocate
from ptcollect.runtime.threads import in_thread
from ptcollect.runtime.transports.transport import CPU

_HEADER = struct.Struct("<5q")  # tag, index among the messages of that tag, their size, offset, bytes that follow
_NOTICE = bytes(_HEADER.size)
_MIN_FRAME, _MAX_FRAME = 4 << 10, 1 << 20
_FRAME_SECONDS = 0.02
_MAX_JOINED = 64 << 10  # bytes of a frame that is copied behind its header, to save a packet
_MAX_WRITE = 1 << 30  # macOS refuses a send of 2 GiB
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)  # neither takes a file descriptor
_CLOSED = "Connection closed by peer"


class Message:
    """A message that is being sent from `data` or received into it."""

    def __init__(self, data: Tensor) -> None:
        self.data, self.view = data, view_bytes(data)
        self.remaining = data.nbytes
        self.is_posted = False
        """Whether its receive has been started."""
        self.error = ""
        self.ended = threading.Event()

    def fail(self, error: str) -> None:
        """End the wait for the message with `error`."""
        self.error = self.error or error
        self.ended.set()


class _Frame(NamedTuple):
    length: int
    began: float


class Channel:
    """The connections to one peer, with a thread for each direction, so that a send never waits for its receive.

    `on_bytes` is called whenever bytes arrive, and told whether they are payload.
    """

    def __init__(self, streams: Sequence[socket.socket], on_bytes: Callable[[bool], None]) -> None:
        self._streams, self._on_bytes = streams, on_bytes
        self._lock = threading.Lock()
        self._has_work = threading.Condition(self._lock)
        self._is_needed = threading.Condition(self._lock)
        self._senders = len(streams)  # the other connections only receive
        self._outgoing: deque[tuple[int, int, int, Message | None]] = deque()  # tag, index, offset; None is a notice
        self._sends: Counter[int] = Counter()
        self._receives: Counter[int] = Counter()
        self._incoming: dict[tuple[int, int], Message] = {}
        self.open_streams = len(streams)
        for stream in streams:
            stream.settimeout(None)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._writers = [in_thread(partial(self._write_frames, i), "ptcollect send") for i in range(len(streams))]
        self.readers = [in_thread(partial(self._read_frames, stream), "ptcollect receive") for stream in streams]

    def send(self, data: Tensor, tag: int, senders: int) -> Message:
        """Start sending `data` on up to `senders` connections. The message ends when the kernel has all of it."""
        message = Message(data)
        with self._lock:
            if senders > self._senders:
                self._is_needed.notify_all()
            self._senders = senders
            if self.open_streams:
                self._sends[tag] += 1
                self._outgoing.append((tag, self._sends[tag], 0, message))
                self._has_work.notify()
            else:
                message.fail(_CLOSED)
        return message

    def receive(self, size: int, buffer: Tensor | None, tag: int) -> Message:
        """Start receiving the next message of `tag`. If it has begun to arrive, its `data` is not `buffer`."""
        with self._lock:
            self._receives[tag] += 1
            message = self._find_message(key := (tag, self._receives[tag]), size, buffer)
            message.is_posted = True
            if message.data.nbytes != size:
                message.fail(f"it sent {message.data.nbytes} bytes")
            elif not message.remaining:
                del self._incoming[key]
            elif not self.open_streams:
                message.fail(_CLOSED)
        return message

    def send_notice(self) -> None:
        """Tell the peer that this rank is receiving payload."""
        with self._lock:
            if self.open_streams:
                self._outgoing.appendleft((0, 0, 0, None))
                self._has_work.notify()

    def shut_down(self, how: int) -> None:
        """Shut down all connections. A reader ends when its own has been shut down for reading, here or by the peer."""
        for stream in self._streams:
            with suppress(OSError):
                stream.shutdown(how)

    def _find_message(self, key: tuple[int, int], size: int, buffer: Tensor | None = None) -> Message:
        if key not in self._incoming:
            self._incoming[key] = Message(allocate(size, torch.uint8, CPU) if buffer is None else buffer)
        return self._incoming[key]

    def _write_frames(self, position: int) -> None:
        stream = self._streams[position]
        if len(self._streams) == 1:
            while self._write_frame(position, _MAX_WRITE):
                pass
            return
        selector, size = _Selector(), _MIN_FRAME
        selector.register(stream, selectors.EVENT_WRITE)
        _limit_unsent_bytes(stream, size)
        while frame := self._write_frame(position, size):
            selector.select()
            seconds = monotonic() - frame.began
            if seconds > 2 * _FRAME_SECONDS and size > _MIN_FRAME:
                _limit_unsent_bytes(stream, size := size // 2)
            elif seconds < _FRAME_SECONDS / 2 and frame.length == size < _MAX_FRAME:
                _limit_unsent_bytes(stream, size := 2 * size)

    def _write_frame(self, position: int, limit: int) -> _Frame | None:
        """Wait for a message and send up to `limit` bytes of it; return None once the channel has closed."""
        with self._lock:
            while self.open_streams and not (self._outgoing and position < self._senders):
                if position < self._senders:
                    self._has_work.wait()
                else:
                    self._has_work.notify()  # this thread may have been woken in place of a sender
                    self._is_needed.wait()
            if not self._outgoing:
                return None
            tag, index, offset, message = self._outgoing.popleft()
            whole = b"" if message is None else message.view
            payload = whole[offset:][:limit]
            if offset + len(payload) < len(whole) and self.open_streams:
                self._outgoing.appendleft((tag, index, offset + len(payload), message))
            if self._outgoing:
                self._has_work.notify()
        frame, header = _Frame(len(payload), monotonic()), _HEADER.pack(tag, index, len(whole), offset, len(payload))
        try:
            for piece in (header + payload,) if len(payload) <= _MAX_JOINED else (header, payload):
                self._streams[position].sendall(piece)
        except OSError as error:
            if message is not None:
                message.fail(f"{_CLOSED}: {error}")
        if message is not None:
            with self._lock:
                message.remaining -= len(payload)
                if not message.remaining:
                    message.ended.set()
        return frame

    def _read_frames(self, stream: socket.socket) -> None:
        try:
            while True:
                self._read_frame(stream)
        except OSError:
            pass  # the frames that the other connections still hold are good
        except Exception as error:  # no memory for a message, say
            self._fail_incoming(repr(error))
        with suppress(OSError):
            stream.shutdown(socket.SHUT_RDWR)
        with self._lock:
            self.open_streams -= 1
            if is_last := not self.open_streams:
                self._has_work.notify_all()
                self._is_needed.notify_all()
        if is_last:
            self._fail_incoming(_CLOSED)
            for writer in self._writers:
                writer.result()
            for each in self._streams:
                each.close()

    def _read_frame(self, stream: socket.socket) -> None:
        header = bytearray(_HEADER.size)
        self._read_into(stream, memoryview(header), is_payload=False)
        if header == _NOTICE:
            return
        tag, index, size, offset, length = _HEADER.unpack(header)
        with self._lock:
            message = self._find_message((tag, index), size)
        try:
            if size != message.data.nbytes:
                raise ConnectionError(f"it sent {size} bytes")
            self._read_into(stream, message.view[offset : offset + length], is_payload=True)
        except OSError as error:
            message.fail(str(error))
            raise
        with self._lock:
            message.remaining -= length
            if not message.remaining:
                message.ended.set()
                if message.is_posted:
                    del self._incoming[tag, index]

    def _read_into(self, stream: socket.socket, view: memoryview, *, is_payload: bool) -> None:
        while view:
            if not (count := stream.recv_into(view)):
                raise ConnectionError(_CLOSED)
            view = view[count:]
            self._on_bytes(is_payload)

    def _fail_incoming(self, error: str) -> None:
        with self._lock:
            for key, message in list(self._incoming.items()):
                if message.remaining:
                    message.fail(error)
                    if not self.open_streams:  # a traceback may keep the channel alive
                        del self._incoming[key]


def _limit_unsent_bytes(stream: socket.socket, size: int) -> None:
    """Otherwise a slow connection takes megabytes into its buffer, which the others could have sent."""
    with suppress(AttributeError, OSError):  # not on Windows
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, size)


def view_bytes(tensor: Tensor) -> memoryview:
    """Return the memory of a tensor that is not empty, without numpy, which may be missing."""
    if not (tensor.is_cpu and tensor.is_contiguous()):
        raise ValueError(f"expected a contiguous CPU tensor, got strides {tensor.stride()} on {tensor.device}")
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")
