"""The messages of the socket transport, and the header of the frames into which they are cut."""

from __future__ import annotations

import ctypes
import struct
import threading

from torch import Tensor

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
    """Return the text for the messages that `error` interrupts."""
    if isinstance(error, EOFError):
        return CLOSED
    return f"{CLOSED}: {error}" if isinstance(error, OSError) else repr(error)


def view_bytes(tensor: Tensor) -> memoryview:
    """Return the memory of a tensor that is not empty, without numpy, which may be missing."""
    if not (tensor.is_cpu and tensor.is_contiguous()):
        raise ValueError(f"expected a contiguous CPU tensor, got strides {tensor.stride()} on {tensor.device}")
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")
