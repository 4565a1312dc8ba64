"""Opens the TCP connections between all ranks of a group, concurrently. The higher rank of a pair dials."""

from __future__ import annotations

import os
import secrets
import selectors
import socket
import struct
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from typing import NamedTuple
from weakref import WeakSet

from ptcollect.options import split_address
from ptcollect.runtime import addresses
from ptcollect.runtime.connections import count_connections, dial, read_setting
from ptcollect.runtime.rendezvous import Rendezvous
from ptcollect.runtime.signatures import sign, verify
from ptcollect.runtime.threads import in_thread

MAX_PER_PROCESS = 256
"""A group takes at most half of the connections that are left of these, but always one for each peer."""

_HELLO = struct.Struct("<3q64s")  # rank, index of the connection, their number, signature
_POLL_SECONDS = 0.01

_lock = threading.Lock()
_streams: WeakSet[socket.socket] = WeakSet()


class UnreachableError(RuntimeError):
    """All ranks have come, but some cannot connect. Every rank of the group raises it."""


class Place(NamedTuple):
    """Where a rank listens."""

    host: str
    """Empty if the rank has no address."""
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


def connect_peers(
    rendezvous: Rendezvous, place: Place, patience: float, *, secret: str = "", connections: int | None = None
) -> Connections:
    """Connect to every other rank. All ranks must call this.

    Args:
        rendezvous: where the ranks exchange their addresses.
        place: where this rank listens.
        patience: seconds without a new connection after which the missing ones are given up.
        secret: what the ranks prove to each other.
        connections: their number per peer; None: the user's setting, or else by the round-trip time.
    """
    with ExitStack() as on_failure:
        handshake = _Handshake(rendezvous, secret, patience)
        on_failure.callback(handshake.abandon)
        try:
            handshake.run(place, connections or read_setting())
        except UnreachableError as error:
            rendezvous.publish("connected", str(error))
            raise
        most = max(map(len, handshake.streams.values()))
        outcomes = rendezvous.gather("connected", [handshake.round_trip, most])
        if problem := next((each for each in outcomes if isinstance(each, str)), None):
            raise UnreachableError(problem)
        on_failure.pop_all()
    streams = {peer: list(each.values()) for peer, each in handshake.streams.items()}
    return Connections(streams, *map(max, zip(*outcomes, strict=True)))


class _Handshake:
    def __init__(self, rendezvous: Rendezvous, secret: str, patience: float) -> None:
        self._rendezvous, self._secret, self._patience = rendezvous, secret, patience
        self._rank, self._names = rendezvous.rank, rendezvous.names
        self.streams: dict[int, dict[int, socket.socket]] = {
            peer: {} for peer in range(len(self._names)) if peer != self._rank
        }
        self.round_trip = 0.0
        self._counts: dict[int, int] = {}
        self._contacts: list[_Contact] = []
        self._dials: list[Future[None]] = []
        self._progress = time.monotonic()
        self._is_abandoned = False

    def run(self, place: Place, setting: int | None) -> None:
        try:
            listener = self._listen(place)
        except OSError as error:
            self._rendezvous.publish("contacts", problem := f"{self._names[self._rank]} cannot listen: {error}")
            raise UnreachableError(problem) from None
        try:
            host, port = split_address(place.advertise, "advertise") if place.advertise else (place.host, None)
            own = _Contact(host, port or listener.getsockname()[1], secrets.token_hex(16), setting, self._find_limit())
            self._exchange_contacts(own)
            self._progress = time.monotonic()
            for peer in range(self._rank):
                self._start_dial(peer, 0)
            self._accept_all(listener)
        finally:
            addresses.release_port(listener)

    def abandon(self) -> None:
        with _lock:
            self._is_abandoned = True
            for streams in self.streams.values():
                for stream in streams.values():
                    stream.close()

    def _is_overdue(self) -> bool:
        return self._rendezvous.has_ended() or time.monotonic() - self._progress > self._patience

    def _listen(self, place: Place) -> socket.socket:
        if not place.host:
            raise OSError("the address of its interface is unknown")
        while True:
            try:
                return addresses.listen(place.host, place.port)
            except OSError:
                if not place.port or self._is_overdue():  # an abandoned attempt may hold the port a moment longer
                    raise
                time.sleep(_POLL_SECONDS)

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
                raise RuntimeError(f"{self._names[rank]} has another token")
            self._contacts.append(_Contact(*entry[:-1]))

    def _start_dial(self, peer: int, index: int) -> None:
        self._dials.append(in_thread(partial(self._dial, peer, index), "ptcollect dial"))

    def _dial(self, peer: int, index: int) -> None:
        """Open one connection. The first one measures the link, and starts the others."""
        contact, own = self._contacts[peer], self._contacts[self._rank]
        try:
            stream, round_trip = dial(contact.host, contact.port, self._patience)
            with stream:
                if index == 0:
                    setting = min(filter(None, (own.setting, contact.setting)), default=None)
                    self._counts[peer] = min(count_connections(round_trip, setting), own.limit, contact.limit)
                    for other in range(1, self._counts[peer]):
                        self._start_dial(peer, other)
                hello = self._rank, index, self._counts[peer]
                stream.sendall(_HELLO.pack(*hello, sign(self._secret, contact.nonce, *hello).encode()))
                self._add_stream(peer, index, stream, round_trip if index == 0 else 0.0)
        except OSError as error:
            raise UnreachableError(f"{self._describe_failure(self._rank, peer)}: {error}") from None

    def _accept_all(self, listener: socket.socket) -> None:
        listener.setblocking(False)
        with selectors.DefaultSelector() as selector, ExitStack() as accepted:
            selector.register(listener, selectors.EVENT_READ)
            while missing := [peer for peer, each in self.streams.items() if len(each) < self._counts.get(peer, 1)]:
                for outcome in list(self._dials):
                    if outcome.done():
                        outcome.result()
                if self._is_overdue():
                    pair = max(self._rank, missing[0]), min(self._rank, missing[0])
                    raise UnreachableError(f"{self._describe_failure(*pair)} within {self._patience:g} s")
                for key, _ in selector.select(_POLL_SECONDS):
                    with suppress(OSError, struct.error):  # a stranger must not keep the members out
                        if key.fileobj is listener:
                            stream = accepted.enter_context(listener.accept()[0])
                            selector.register(stream, selectors.EVENT_READ, stream)
                        else:
                            selector.unregister(key.data)
                            self._read_hello(key.data)

    def _read_hello(self, stream: socket.socket) -> None:
        with stream:
            stream.settimeout(1.0)
            with stream.makefile("rb") as file:  # nothing follows until all ranks have connected
                peer, index, count, signature = _HELLO.unpack(file.read(_HELLO.size))
            nonce = self._contacts[self._rank].nonce
            is_member = verify(signature.decode("latin-1"), self._secret, nonce, peer, index, count)
            if is_member and index not in self.streams[peer]:
                self._counts[peer] = count
                self._add_stream(peer, index, stream, 0.0)

    def _add_stream(self, peer: int, index: int, stream: socket.socket, round_trip: float) -> None:
        with _lock:
            if not self._is_abandoned:
                self.round_trip, self._progress = max(self.round_trip, round_trip), time.monotonic()
                self.streams[peer][index] = kept = stream.dup()
                _streams.add(kept)

    def _describe_failure(self, dialer: int, listener: int) -> str:
        host, port, *_ = self._contacts[listener]
        return f"{self._names[dialer]} cannot connect to {self._names[listener]} at {host}, port {port}"
