"""Opens the TCP connections between all ranks of a group, concurrently. The higher rank of a pair dials."""

from __future__ import annotations

import errno
import os
import secrets
import selectors
import socket
import struct
import threading
import time
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple
from weakref import WeakSet

from ptcollect.engine.distributed import addresses
from ptcollect.engine.distributed.connections import (
    NO_SIGNAL,
    close_stream,
    count_connections,
    measure_round_trip,
    read_setting,
    start_dial,
)
from ptcollect.engine.distributed.forks import call_in_forked_child
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.routes import resolve_name
from ptcollect.engine.distributed.signatures import sign, verify
from ptcollect.foundation.options import split_address

MAX_PER_PROCESS = 256
"""The connection budget of a process. A group takes at most half of the remainder, but at least one per peer."""

_HELLO = struct.Struct("<3q64s")  # rank, index of the connection, their number, signature
_POLL_SECONDS = 0.01
_STALL_SECONDS = 0.25  # without a new connection, after which the store is asked whether a peer has failed
_ADDRESS_SECONDS = 3.0  # without an answer, after which a dial tries the peer's next address
_MAX_STRANGERS = 16  # connections without a hello, beyond those that the peers may open
_EXHAUSTED = errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM

_lock = threading.Lock()
_streams: WeakSet[socket.socket] = WeakSet()

_Address = tuple[socket.AddressFamily, tuple[Any, ...]]


class UnreachableError(RuntimeError):
    """All ranks have joined the rendezvous, but some cannot connect. Every rank of the group raises this error."""


class Place(NamedTuple):
    """The addresses and port on which a rank listens, and the address that it advertises."""

    host: str
    """Its addresses, separated by commas; empty if it has none."""
    port: int = 0
    advertise: str = ""


class Connections(NamedTuple):
    """The result of `connect_peers`. All fields but `streams` are the same on all ranks."""

    streams: dict[int, list[socket.socket]]
    round_trip: float
    """Seconds, of the longest link."""
    most: int
    """The most connections that any pair has."""


class _Contact(NamedTuple):
    host: str
    port: int
    nonce: str
    setting: int | None
    limit: int


class _Dial(NamedTuple):
    peer: int
    number: int
    """The index among the connections to `peer`."""
    addresses: list[_Address]
    """The address being dialed, followed by the fallback addresses."""
    began: float


def connect_peers(
    rendezvous: Rendezvous, place: Place, patience: float, *, secret: str = "", connections: int | None = None
) -> Connections:
    """Connect to every other rank. All ranks must call this.

    Args:
        rendezvous: where the ranks exchange their addresses.
        place: where this rank listens.
        patience: seconds without a new connection after which the missing ones are given up.
        secret: the shared secret with which the ranks authenticate each other.
        connections: their number per peer; None: the user's setting, or else by the round-trip time.

    Raises:
        UnreachableError: a rank cannot listen or connect, or has run out of descriptors.
    """
    with ExitStack() as on_failure:
        handshake = _Handshake(rendezvous, secret, patience)
        on_failure.callback(handshake.abandon)
        handshake.run(place, connections or read_setting())
        most = max(map(len, handshake.streams.values()))
        outcomes = rendezvous.gather("connected", [handshake.round_trip, most])
        if problem := next((each for each in outcomes if isinstance(each, str)), None):
            raise UnreachableError(problem)
        on_failure.pop_all()
    streams = {peer: list(each.values()) for peer, each in handshake.streams.items()}
    return Connections(streams, *map(max, zip(*outcomes, strict=True)))


class _Handshake:
    """Opens and authenticates the TCP connections to all peers, with non-blocking sockets on the calling thread."""

    _selector: selectors.BaseSelector

    def __init__(self, rendezvous: Rendezvous, secret: str, patience: float) -> None:
        self._rendezvous, self._secret, self._patience = rendezvous, secret, patience
        self._rank, self._names = rendezvous.rank, rendezvous.names
        self.streams: dict[int, dict[int, socket.socket]] = {
            peer: {} for peer in range(len(self._names)) if peer != self._rank
        }
        self.round_trip = 0.0
        self._counts: dict[int, int] = {}
        self._contacts: list[_Contact] = []
        self._dials: dict[socket.socket, _Dial] = {}
        self._hellos: dict[socket.socket, bytes] = {}  # what accepted connections have sent so far, the oldest first
        self._progress = self._last_check = time.monotonic()

    def run(self, place: Place, setting: int | None) -> None:
        with ExitStack() as stack:
            try:
                self._selector = stack.enter_context(selectors.DefaultSelector())
                hosts, port = self._listen(place, stack)
            except OSError as error:
                stack.close()  # a file store needs a descriptor
                self._rendezvous.publish("contacts", problem := f"{self._names[self._rank]} cannot listen: {error}")
                raise UnreachableError(problem) from None
            host, forwarded = split_address(place.advertise, "advertise") if place.advertise else (hosts, None)
            self._exchange_contacts(
                _Contact(host, forwarded or port, secrets.token_hex(16), setting, self._find_limit())
            )
            try:
                self._connect_all()
            except (OSError, ValueError, UnreachableError) as error:  # ValueError: too many sockets for `select`
                is_described = isinstance(error, UnreachableError)
                problem = str(error) if is_described else f"{self._names[self._rank]} cannot connect: {error}"
                self.abandon()
                raise UnreachableError(self._publish_failure(problem)) from None
            finally:
                self._close_pending()

    def abandon(self) -> None:
        self._close_pending()
        for streams in self.streams.values():
            for stream in streams.values():
                close_stream(stream)

    def _close_pending(self) -> None:
        for stream in (*self._dials, *self._hellos):
            close_stream(stream)

    def _is_overdue(self) -> bool:
        return self._rendezvous.has_ended() or time.monotonic() - self._progress > self._patience

    def _listen(self, place: Place, stack: ExitStack) -> tuple[str, int]:
        """Listen until `stack` is closed, and return the addresses and their common port."""
        if not place.host:
            raise OSError(
                "no IP address was found for this rank; set GLOO_SOCKET_IFNAME to the network interface that reaches "
                "the other ranks, such as eth0"
            )
        first, *others = place.host.split(",")
        while True:
            try:
                hosts, port = [first], self._add_listener(first, place.port, stack)
                break
            except OSError:
                if not place.port or self._is_overdue():  # an abandoned attempt may hold the port a moment longer
                    raise
                time.sleep(_POLL_SECONDS)
        for host in others:
            with suppress(OSError):  # the first address suffices
                self._add_listener(host, port, stack)
                hosts.append(host)
        return ",".join(hosts), port

    def _add_listener(self, host: str, port: int, stack: ExitStack) -> int:
        listener = addresses.listen(host, port)
        stack.callback(addresses.release_port, listener)
        listener.setblocking(False)
        self._selector.register(listener, selectors.EVENT_READ, (self._accept, listener))
        return int(listener.getsockname()[1])

    def _find_limit(self) -> int:
        with _lock:
            in_use = sum(stream.fileno() >= 0 for stream in _streams)
        files = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else -1  # 256 by default on macOS
        most = min(MAX_PER_PROCESS, files // 4) if files > 0 else MAX_PER_PROCESS
        return max(1, (most - in_use) // 2 // len(self.streams))

    def _exchange_contacts(self, own: _Contact) -> None:
        entries = self._rendezvous.gather("contacts", [*own, sign(self._secret, self._rank, *own)])
        for rank, entry in enumerate(entries):
            if isinstance(entry, str):
                raise UnreachableError(entry)
            if not verify(entry[-1], self._secret, rank, *entry[:-1]):
                raise RuntimeError(
                    f"{self._names[rank]} has a different authentication token; all members must use the same token"
                )
            self._contacts.append(_Contact(*entry[:-1]))

    def _connect_all(self) -> None:
        # Names are looked up first, because that would count as round-trip time of the dials under way.
        for peer, found in enumerate([self._resolve(peer) for peer in range(self._rank)]):
            self._start_dial(peer, 0, found)
        self._progress = time.monotonic()
        while missing := [peer for peer, each in self.streams.items() if len(each) < self._counts.get(peer, 1)]:
            if self._is_overdue():
                pair = max(self._rank, missing[0]), min(self._rank, missing[0])
                raise UnreachableError(f"{self._describe_failure(*pair)} within {self._patience:g} s")
            for key, _ in self._selector.select(_POLL_SECONDS):
                handle, stream = key.data
                if stream.fileno() >= 0:
                    handle(stream)
            if time.monotonic() - max(self._progress, self._last_check) > _STALL_SECONDS:
                if problem := self._read_failure():
                    raise UnreachableError(problem)
                self._redial_silent_addresses()
                self._last_check = time.monotonic()

    def _read_failure(self) -> str:
        store, key = self._rendezvous.store, self._name_failure_key()
        return str(store.get(key).decode()) if store.check([key]) else ""

    def _publish_failure(self, problem: str) -> str:
        """Publish a connection failure in the store, so that the peers stop waiting, and return its description.

        A failure that a peer has already published replaces `problem`, because it may be the root cause.
        """
        problem = self._read_failure() or problem
        self._rendezvous.store.set(self._name_failure_key(), problem)
        self._rendezvous.publish("connected", problem)
        return problem

    def _name_failure_key(self) -> str:
        return f"unreachable/{self._contacts[0].nonce}"

    def _resolve(self, peer: int) -> list[_Address]:
        hosts, port, *_ = self._contacts[peer]
        try:
            found = [resolve_name(host, port, socket.SOCK_STREAM) for host in hosts.split(",")]
        except OSError as error:
            raise UnreachableError(f"{self._describe_failure(self._rank, peer)}: {error}") from None
        return [(family, address) for each in found for family, _, _, _, address in each]

    def _start_dial(self, peer: int, number: int, candidates: list[_Address]) -> None:
        dial = _Dial(peer, number, candidates, time.monotonic())
        try:
            stream = start_dial(*candidates[0])
        except OSError as error:
            self._dial_next_address(dial, error)
        else:
            self._dials[stream] = dial
            self._selector.register(stream, selectors.EVENT_WRITE, (self._finish_dial, stream))

    def _dial_next_address(self, dial: _Dial, error: OSError) -> None:
        if len(dial.addresses) == 1:
            raise UnreachableError(f"{self._describe_failure(self._rank, dial.peer)}: {error}") from None
        self._start_dial(dial.peer, dial.number, dial.addresses[1:])

    def _redial_silent_addresses(self) -> None:
        for stream, dial in list(self._dials.items()):
            if len(dial.addresses) > 1 and time.monotonic() - dial.began > _ADDRESS_SECONDS:
                self._discard(stream)
                self._start_dial(dial.peer, dial.number, _rotate(dial.addresses, 1))

    def _finish_dial(self, stream: socket.socket) -> None:
        """Complete an outgoing connection by sending the signed handshake.

        The first connection to a peer measures the round-trip time, and starts the remaining connections.
        """
        peer, number, candidates, began = dial = self._dials[stream]
        contact, own = self._contacts[peer], self._contacts[self._rank]
        try:
            if code := stream.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
            if number == 0:
                round_trip = measure_round_trip(stream, began)
                setting = min(filter(None, (own.setting, contact.setting)), default=None)
                self._counts[peer] = min(count_connections(round_trip, setting), own.limit, contact.limit)
                self.round_trip = max(self.round_trip, round_trip)
            hello = self._rank, number, self._counts[peer]
            stream.sendall(_HELLO.pack(*hello, sign(self._secret, contact.nonce, *hello).encode()), NO_SIGNAL)
        except OSError as error:
            self._discard(stream)
            self._dial_next_address(dial, error)
            return
        self._add_stream(peer, number, stream)
        interfaces = len(contact.host.split(","))  # the several addresses of one name are only alternatives
        for other in range(1, self._counts[peer]) if number == 0 else ():
            self._start_dial(peer, other, _rotate(candidates, other % interfaces))

    def _accept(self, listener: socket.socket) -> None:
        try:
            stream = listener.accept()[0]
        except OSError as error:
            if error.errno in _EXHAUSTED:
                raise
            return  # the connection has failed in the queue
        self._hellos[stream] = b""
        stream.setblocking(False)
        self._selector.register(stream, selectors.EVENT_READ, (self._read_hello, stream))
        if len(self._hellos) > self._contacts[self._rank].limit * len(self.streams) + _MAX_STRANGERS:
            self._discard(next(iter(self._hellos)))

    def _read_hello(self, stream: socket.socket) -> None:
        try:
            data = stream.recv(_HELLO.size - len(self._hellos[stream]))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        self._hellos[stream] += data
        if len(self._hellos[stream]) == _HELLO.size:
            peer, number, count, signature = _HELLO.unpack(self._hellos[stream])
            nonce = self._contacts[self._rank].nonce
            is_member = verify(signature.decode("latin-1"), self._secret, nonce, peer, number, count)
            if is_member and number not in self.streams[peer]:
                self._counts[peer] = count
                self._add_stream(peer, number, stream)
            else:
                self._discard(stream)
        elif not data:
            self._discard(stream)

    def _add_stream(self, peer: int, number: int, stream: socket.socket) -> None:
        self._unregister(stream)
        self.streams[peer][number], self._progress = stream, time.monotonic()
        call_in_forked_child(_close_inherited_streams)
        with _lock:
            _streams.add(stream)

    def _discard(self, stream: socket.socket) -> None:
        self._unregister(stream)
        close_stream(stream)

    def _unregister(self, stream: socket.socket) -> None:
        self._selector.unregister(stream)
        self._dials.pop(stream, None)
        self._hellos.pop(stream, None)

    def _describe_failure(self, dialer: int, listener: int) -> str:
        host, port, *_ = self._contacts[listener]
        return f"{self._names[dialer]} cannot connect to {self._names[listener]} at {host}, port {port}"


def _rotate(candidates: list[_Address], steps: int) -> list[_Address]:
    return candidates[steps:] + candidates[:steps]


def _close_inherited_streams() -> None:
    """Close the sockets that a forked child has inherited; they would keep a killed parent's connections open."""
    global _lock  # noqa: PLW0603  (another thread may have held it)
    _lock = threading.Lock()
    for stream in list(_streams):
        stream.close()
