"""Finds out whether the ranks of a group can share memory, and connects them if all of them can.

The sockets have abstract addresses, which exist in one network namespace only and leave nothing in the file system.
"""

from __future__ import annotations

import os
import secrets
import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from torch.distributed.distributed_c10d import Store

from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.transports.arena import Arena, check_sharing_allowed, create_file

MAX_RANKS = 16  # every pair of ranks has a socket
_GREETING_SECONDS = 60.0


class UnavailableError(Exception):
    """The ranks cannot share memory; the message says why."""


def connect_ranks(rendezvous: Rendezvous) -> tuple[Arena, dict[int, socket.socket]]:
    """Return the shared memory of the group and a socket to each peer. Every rank must call this.

    Raises:
        UnavailableError: on all ranks or on none.
    """
    if len(rendezvous.names) > MAX_RANKS:
        raise UnavailableError(f"the group has more than {MAX_RANKS} ranks")
    with ExitStack() as temporary, ExitStack() as on_failure:
        handshake = _Handshake(rendezvous.store, rendezvous.rank, len(rendezvous.names), temporary, on_failure)
        for step in (handshake.listen, handshake.connect, handshake.accept):
            _run_on_all_ranks(step, rendezvous)
        on_failure.pop_all()
    return handshake.arena, handshake.sockets


def _run_on_all_ranks(step: Callable[[], str], rendezvous: Rendezvous) -> None:
    """Run `step`, and raise on every rank unless it succeeded with the same result on all."""
    topic = f"shared memory/{step.__name__}"
    try:
        outcome = step()
    except Exception as error:
        reason = str(error) or type(error).__name__
        rendezvous.publish(topic, f"!{reason}")
        raise UnavailableError(reason) from None
    for peer, other in enumerate(rendezvous.gather(topic, outcome)):
        if other != outcome:
            difference = f"rank {peer} has another host, network namespace or user"
            raise UnavailableError(f"rank {peer}: {other[1:]}" if other.startswith("!") else difference)


class _Handshake:
    """The steps by which the ranks of one host connect their Unix sockets and share a memory file.

    No step waits for a peer that has not finished the previous step. The last rank creates the memory file, and sends
    its descriptor in the first message to each peer.
    """

    arena: Arena

    def __init__(self, store: Store, rank: int, size: int, temporary: ExitStack, on_failure: ExitStack) -> None:
        self._store, self._rank, self._size = store, rank, size
        self._temporary, self._on_failure = temporary, on_failure
        self._files: list[int] = []
        self.sockets: dict[int, socket.socket] = {}

    def listen(self) -> str:
        _check_host()
        if self._rank == self._size - 1:
            self._add_file(create_file(self._size))
        self._listener = self._temporary.enter_context(_create_socket())
        address = f"ptcollect-{secrets.token_hex(16)}"
        self._listener.bind(f"\0{address}")
        self._listener.listen()
        self._store.set(f"shared memory/address/{self._rank}", address)
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        return f"{boot} {Path('/proc/thread-self/ns/net').readlink()} {os.geteuid()}"

    def connect(self) -> str:
        for peer in range(self._rank):
            connection = self.sockets[peer] = self._on_failure.enter_context(_create_socket())
            connection.connect(b"\0" + self._store.get(f"shared memory/address/{peer}"))
            if not is_same_user(connection):
                raise UnavailableError(f"rank {peer} belongs to another user")
            socket.send_fds(connection, [bytes([self._rank])], self._files, socket.MSG_NOSIGNAL)
        return "done"

    def accept(self) -> str:
        while len(self.sockets) < self._size - 1:
            connection = self._on_failure.enter_context(self._listener.accept()[0])
            if not is_same_user(connection):
                connection.close()
                continue
            connection.settimeout(_GREETING_SECONDS)
            (peer,), files, _, _ = socket.recv_fds(connection, 1, 1)
            self.sockets[peer] = connection
            for file in files:
                self._add_file(file)
        if not self._files:
            raise UnavailableError("too many open files to receive the memory file")
        self.arena = self._on_failure.enter_context(closing(Arena(self._rank, self._files[0])))
        return "done"

    def _add_file(self, file: int) -> None:
        self._temporary.callback(os.close, file)
        self._files.append(file)


def is_same_user(connection: socket.socket) -> bool:
    """Return whether the peer process runs as the same user. Any user can connect to an abstract address."""
    _, user, _ = struct.unpack("=iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(user == os.geteuid())


def _create_socket() -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.settimeout(_GREETING_SECONDS)
    return connection


def _check_host() -> None:
    check_sharing_allowed()
    if _is_loopback_shaped():
        raise UnavailableError("the loopback interface emulates a link")


def _is_loopback_shaped() -> bool:
    """Return whether ``tc`` has given the loopback interface a queueing discipline; see rtnetlink(7)."""
    get_qdisc, dump, new_qdisc = 38, 0x301, 36
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as link:
            link.send(struct.pack("=IHHII20x", 36, get_qdisc, dump, 0, 0))
            reply = link.recv(1 << 16)  # loopback has index 1, and comes first
    except OSError:  # a sandbox without netlink has no tc either
        return False
    while len(reply) >= 48:
        length, kind, interface, discipline = struct.unpack_from("=IH14xi16x8s", reply)
        if kind == new_qdisc and interface == 1 and discipline != b"noqueue\0":
            return True
        reply = reply[length + -length % 4 :]
    return False
