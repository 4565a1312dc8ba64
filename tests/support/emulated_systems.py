"""Emulates the missing or different Python, torch and gloo features of macOS and Windows. `install` is permanent."""

import mmap
import os
import select
import selectors
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import torch
import torch.distributed as dist

SYSTEMS = ("darwin", "win32")

_ONLY_LINUX = {
    os: "memfd_create sched_getaffinity sched_getscheduler sched_setscheduler SCHED_BATCH",
    mmap: "MADV_HUGEPAGE MADV_REMOVE MADV_DONTDUMP",
    select: "epoll",
    socket: "AF_NETLINK MSG_NOSIGNAL SO_PEERCRED TCP_INFO TCP_KEEPIDLE",
}
_NOT_ON_WINDOWS = {
    os: "fork register_at_fork killpg setpgid sysconf uname geteuid getuid",
    signal: "SIGKILL SIGSTOP",
    select: "poll",
    selectors: "PollSelector",
    socket: "AF_UNIX send_fds recv_fds TCP_NOTSENT_LOWAT",
    dist: "HashStore",
    torch._C._distributed_c10d: "HashStore",
}


class LibuvWork:
    """Wraps a `dist.Work` so that it behaves as under gloo's libuv transport.

    A timeout leaves the connection open. If the peer disconnects, `wait` still blocks until the timeout.
    """

    def __init__(self, work):
        self._outcome = ThreadPoolExecutor(1).submit(work.wait)

    def wait(self, timeout):
        deadline = time.monotonic() + timeout.total_seconds()
        if not wait([self._outcome], timeout.total_seconds()).done or self._outcome.exception():
            time.sleep(max(0.0, deadline - time.monotonic()))
            raise RuntimeError("Timed out waiting for the operation to complete")


def _open_store_without_libuv(kind, *args, use_libuv=True, **options):
    if use_libuv:
        raise RuntimeError("use_libuv was requested but PyTorch was built without libuv support")
    return kind(*args, use_libuv=False, **options)


def _connect_over_loopback():
    """Return two sockets connected over loopback, as Python's ``socketpair`` does on Windows."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        return listener.accept()[0], client


def install(system):
    """Make this process look like one on `system`, a value of ``sys.platform``."""
    sys.platform = system
    selectors.DefaultSelector = selectors.SelectSelector
    for module, names in [*_ONLY_LINUX.items(), *(_NOT_ON_WINDOWS.items() if system == "win32" else ())]:
        for name in names.split():
            vars(module).pop(name, None)
    if system == "win32":
        sys.modules.update(fcntl=None, resource=None)
        socket.socketpair = _connect_over_loopback
        if torch.__version__ < "2.16":  # later releases have only libuv
            dist.TCPStore = partial(_open_store_without_libuv, dist.TCPStore)
    for name in ("send", "recv"):
        start = getattr(dist.ProcessGroupGloo, name)
        setattr(dist.ProcessGroupGloo, name, lambda *args, start=start: LibuvWork(start(*args)))
