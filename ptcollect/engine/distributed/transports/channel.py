"""Tagged messages to and from one peer, striped over any number of TCP connections.

When one connection ends, for whatever reason, a rank stops sending on all of them, and so makes its peer do the same.
Both read the other connections to their end. A peer that has exited thus still delivers what it has sent, and a
message that has lost a frame to a reset fails a round trip later.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Sequence
from functools import partial

from torch import Tensor

from ptcollect.engine.distributed.connections import close_stream, set_option
from ptcollect.engine.distributed.transports.frames import FramedMessage
from ptcollect.engine.distributed.transports.poller import Pollers
from ptcollect.engine.distributed.transports.receiver import Receiver
from ptcollect.engine.distributed.transports.sender import Sender


class Channel:
    """The connections to one peer. Only `wait_until_closed` blocks.

    `on_bytes` is called whenever bytes arrive, and told whether they are payload.
    """

    def __init__(self, streams: Sequence[socket.socket], on_bytes: Callable[[bool], None]) -> None:
        self._streams, self.width = streams, len(streams)
        self._closed = threading.Event()
        for stream in streams:
            stream.setblocking(False)
            set_option(stream, socket.IPPROTO_TCP, "TCP_NODELAY", 1)
        self._pollers = pollers = Pollers.acquire()
        self._sender = Sender(streams, pollers.sending)
        self._receiver = Receiver(streams, pollers.receiving, on_bytes, self.stop_sending, self._schedule_release)
        pollers.receiving.submit(self._receiver, self._receiver.start)

    @property
    def is_closed(self) -> bool:
        """Whether nothing more will arrive."""
        return self._receiver.is_stopped

    def send(self, data: Tensor, tag: int, width: int) -> FramedMessage:
        """Start sending `data` on up to `width` connections. The send completes once the OS has accepted all bytes."""
        message = FramedMessage(data)
        self._sender.send(message, tag, width)
        return message

    def receive(self, size: int, buffer: Tensor | None, tag: int) -> FramedMessage:
        """Start receiving the next message of `tag`. If it has begun to arrive, `buffer` is not used."""
        return self._receiver.receive(size, buffer, tag)

    def send_notice(self) -> None:
        """Send a heartbeat that tells the peer that this rank is still receiving data."""
        self._sender.send_notice()

    def stop_sending(self, error: Exception | None = None) -> None:
        """Fail all further sends. The channel closes once the peer has read the earlier ones."""
        self._pollers.sending.submit(self._sender, partial(self._sender.stop, error or EOFError()))

    def close(self) -> None:
        """Start closing all connections without reading them to their end."""
        self._pollers.receiving.submit(self._receiver, partial(self._receiver.stop, EOFError()))

    def wait_until_closed(self, deadline: float) -> None:
        """Wait until no thread uses the connections or the messages' memory, at most until this `monotonic` time."""
        self._pollers.wait_for_release(self._closed, deadline)

    def _schedule_release(self) -> None:
        self._pollers.sending.submit(self._sender, self._release)

    def _release(self) -> None:
        self._sender.stop(EOFError())
        for stream in self._streams:
            close_stream(stream)
        self._pollers.release()
        self._closed.set()
