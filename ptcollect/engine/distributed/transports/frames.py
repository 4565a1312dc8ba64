"""The messages of the socket transport, and the header of the frames into which they are cut."""

from __future__ import annotations

import struct
import threading

from torch import Tensor

from ptcollect.foundation.state.serialization import view_bytes

HEADER = struct.Struct("<5q")  # tag, index among the messages of that tag, their size, offset, bytes that follow
NOTICE = bytes(HEADER.size)
"""Tells a peer that this rank is receiving payload."""
CLOSED = "Connection closed by peer"


class FramedMessage:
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


def describe_error(error: Exception) -> str:
    """Return the error text with which to fail the messages that `error` has interrupted."""
    if isinstance(error, EOFError):
        return CLOSED
    return f"{CLOSED}: {error}" if isinstance(error, OSError) else repr(error)
