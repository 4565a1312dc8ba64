"""The threads and descriptors of this process, read from /proc."""

import ctypes
import gc
import os
import socket
import time
from contextlib import suppress
from pathlib import Path


def list_threads():
    return {path.name for path in Path("/proc/self/task").iterdir()}


def list_descriptors():
    """Return a ``(number, link target)`` pair for each open file descriptor in /proc/self/fd.

    The number alone does not identify a file, because the OS reuses the numbers of closed descriptors.
    """
    descriptors = set()
    for path in list(Path("/proc/self/fd").iterdir()):
        with suppress(OSError):  # that of the listing itself
            descriptors.add((int(path.name), str(path.readlink())))
    return descriptors


class Resources:
    """Tracks the threads and file descriptors that this process has opened since the object was created."""

    def __init__(self):
        gc.collect()
        self._threads, self._descriptors = list_threads(), list_descriptors()

    @property
    def threads(self):
        return list_threads() - self._threads

    @property
    def descriptors(self):
        return list_descriptors() - self._descriptors

    def assert_at_most(self, threads, descriptors):
        """Assert that at most this many new threads and descriptors remain, waiting up to 20 seconds.

        The wait is needed because the kernel lists a thread a little longer than Python does.
        """
        deadline = time.monotonic() + 20
        while (len(self.threads) > threads or len(self.descriptors) > descriptors) and time.monotonic() < deadline:
            gc.collect()
            time.sleep(0.02)
        assert len(self.threads) <= threads, self.threads
        assert len(self.descriptors) <= descriptors, self.descriptors

    def list_connections(self):
        """Return the connected sockets that were opened since this object was created.

        The result maps each file descriptor to ``(address family, local address, peer address)``.
        """
        connections = {}
        for number, target in sorted(self.descriptors):
            if target.startswith("socket:"):
                with suppress(OSError), socket.socket(fileno=os.dup(number)) as stream:
                    connections[number] = stream.family, stream.getsockname(), stream.getpeername()
        return connections


def break_connection(number):
    """Reset a connection as a firewall would, and leave its descriptor open. A Unix socket can only be shut down."""
    with socket.socket(fileno=os.dup(number)) as stream:
        if stream.family == socket.AF_UNIX:
            stream.shutdown(socket.SHUT_RDWR)
        else:
            assert ctypes.CDLL(None).connect(number, bytes(16), 16) == 0  # to AF_UNSPEC
