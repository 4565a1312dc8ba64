"""Plain TCP connections among `Peers`, for what gloo cannot do: listen on a given port, and authenticate a peer."""

from __future__ import annotations

import ctypes
import secrets
import socket
import struct
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from functools import partial
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor

from ptcollect.kernels.pool import allocate
from ptcollect.options import Peers
from ptcollect.runtime import addresses
from ptcollect.runtime.signatures import sign, verify
from ptcollect.runtime.threads import fulfil, in_thread
from ptcollect.runtime.transports.transport import CPU, Operation, Transport, TransportError

_HEADER = struct.Struct("<qq")  # tag, bytes
_HELLO = struct.Struct("<q64s")  # rank, signature
_ALL_REDUCE_TAG = -1
_POLL_SECONDS = 0.01


class SocketTransport(Transport):
    """One connection to each of `peers`, who exchange their addresses through `store`."""

    name = "sockets"

    def __init__(self, peers: Peers, host: str, store: Any, patience: timedelta, ended: Callable[[], bool]) -> None:
        super().__init__(timedelta(seconds=peers.timeout))
        self._peers, self._rank, self._ended = peers, peers.names.index(peers.me), ended
        self._deadline = time.monotonic() + patience.total_seconds()
        self._connections: dict[int, _Connection] = {}
        try:
            with self._listen(host) as listener:
                address = f"{host} {listener.getsockname()[1]} {secrets.token_hex(16)}"
                store.set(f"tcp/{self._rank}", f"{address} {sign(peers.token, peers.store, self._rank, address)}")
                for peer in range(self._rank):
                    self._connect(peer, store)
                self._accept(listener, address)
        except (OSError, RuntimeError) as error:
            self.close()
            raise RuntimeError(str(error)) from None

    def _pause(self, problem: str) -> None:
        if self._ended() or time.monotonic() > self._deadline:
            raise RuntimeError(problem)
        time.sleep(_POLL_SECONDS)

    def _listen(self, host: str) -> socket.socket:
        while True:
            try:
                return addresses.listen(host, self._peers.port or 0)
            except OSError as error:  # an abandoned attempt may hold the port a moment longer
                self._pause(str(error))

    def _connect(self, peer: int, store: Any) -> None:
        name, token = self._peers.names[peer], self._peers.token
        while not store.check([f"tcp/{peer}"]):
            self._pause(f"{name} published no address")
        address, _, signature = store.get(f"tcp/{peer}").decode(errors="replace").rpartition(" ")
        if not verify(signature, token, self._peers.store, peer, address):
            raise RuntimeError(f"{name} has another token")
        host, port, _ = address.split()
        stream = socket.create_connection((host, int(port)), max(self._deadline - time.monotonic(), 1.0))
        self._connections[peer] = _Connection(stream)
        stream.sendall(_HELLO.pack(self._rank, sign(token, address, self._rank).encode()))

    def _accept(self, listener: socket.socket, address: str) -> None:
        listener.setblocking(False)
        while missing := set(range(self._rank + 1, len(self._peers.names))) - self._connections.keys():
            self._pause(f"{self._peers.names[min(missing)]} did not connect")
            with suppress(OSError), listener.accept()[0] as stream:
                stream.settimeout(1.0)  # a silent connection must not keep the members out
                peer, signature = _HELLO.unpack(_read(stream, _HELLO.size))
                if peer in missing and verify(signature.decode("latin-1"), self._peers.token, address, peer):
                    self._connections[peer] = _Connection(stream.dup())

    def exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], buffers: dict[int, Tensor], tag: int
    ) -> list[Operation]:
        operations = []
        for peer, size in receive.items():
            if peer not in buffers:
                buffers[peer] = allocate(size, torch.uint8, CPU)
            message = self._connections[peer].match(tag, arrived=False)
            operations.append(Operation("receiving", size, peer, partial(self._wait, message, buffers[peer])))
        for peer, data in send.items():
            sent = self._connections[peer].send(data, tag)
            operations.append(Operation("sending", data.nbytes, peer, partial(self._wait, sent)))
        return operations

    def all_reduce(self, tensor: Tensor) -> list[Operation]:
        """Sum by a reduce-scatter and an all-gather, which have ended when this returns."""
        flat = tensor.contiguous().view(-1)
        chunks = dict(enumerate(flat.tensor_split(len(self._peers.names))))
        own = chunks.pop(self._rank)
        received = {peer: torch.empty_like(own) for peer in chunks}
        self._swap(chunks, received)
        for chunk in received.values():
            own += chunk
        self._swap(dict.fromkeys(chunks, own), chunks)
        tensor.copy_(flat.view_as(tensor))
        return []

    def _swap(self, send: dict[int, Tensor], buffers: dict[int, Tensor]) -> None:
        sizes = {peer: buffer.nbytes for peer, buffer in buffers.items()}
        for operation in self.exchange(send, sizes, buffers, _ALL_REDUCE_TAG):
            operation.wait()

    def _wait(self, outcome: Future[Any], buffer: Tensor | None = None) -> None:
        try:
            if not wait([outcome], self.timeout.total_seconds()).done:
                raise TimeoutError(f"timed out after {self.timeout.total_seconds():g} s")
            message = outcome.result()
            if buffer is not None:
                _view_bytes(buffer)[:] = message  # a ValueError if the sizes differ
        except (OSError, ValueError) as error:
            self.close()
            raise TransportError(str(error)) from None

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    __del__ = close  # of a group that finished connecting after its caller gave up


class _Connection:
    """A stream of tagged messages with a thread for each direction, so that a send never waits for its receive."""

    def __init__(self, stream: socket.socket) -> None:
        stream.settimeout(None)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream, self._lock, self._closed = stream, threading.RLock(), False
        self._outbox: SimpleQueue[tuple[Future[None], Callable[[], None]] | None] = SimpleQueue()
        self._unmatched: dict[tuple[int, bool], list[Future[bytearray]]] = {}
        self._writer = in_thread(self._write_all, "ptcollect send")
        in_thread(self._read_all, "ptcollect receive")

    def send(self, tensor: Tensor, tag: int) -> Future[None]:
        sent: Future[None] = Future()
        with self._lock:
            self._check_open()
            self._outbox.put((sent, partial(self._write, tensor, tag)))
        return sent

    def match(self, tag: int, *, arrived: bool) -> Future[bytearray]:
        """Return the future that the n-th receive of `tag` shares with its n-th message, whichever comes first."""
        with self._lock:
            if waiting := self._unmatched.get((tag, not arrived)):
                return waiting.pop(0)
            self._check_open()
            message: Future[bytearray] = Future()
            self._unmatched.setdefault((tag, arrived), []).append(message)
            return message

    def close(self) -> None:
        with suppress(OSError):
            self._stream.shutdown(socket.SHUT_RDWR)  # wakes the reader, which cleans up

    def _check_open(self) -> None:
        if self._closed:
            raise TransportError("Connection closed by peer")

    def _write(self, tensor: Tensor, tag: int) -> None:
        self._stream.sendall(_HEADER.pack(tag, tensor.nbytes))
        self._stream.sendall(_view_bytes(tensor))

    def _write_all(self) -> None:
        while job := self._outbox.get():
            fulfil(*job)
            del job  # or it would keep its tensor until the next round

    def _read_all(self) -> None:
        try:
            while True:
                tag, size = _HEADER.unpack(_read(self._stream, _HEADER.size))
                self._deliver(tag, _read(self._stream, size))
        finally:
            with self._lock:
                self._closed = True
                self._outbox.put(None)
                for (_, arrived), waiting in self._unmatched.items():
                    for message in () if arrived else waiting:
                        message.set_exception(ConnectionError("Connection closed by peer"))
            self.close()
            self._writer.result()
            self._stream.close()

    def _deliver(self, tag: int, message: bytearray) -> None:
        self.match(tag, arrived=True).set_result(message)


def _read(stream: socket.socket, size: int) -> bytearray:
    data = bytearray(size)
    rest = memoryview(data)
    while rest:
        if not (count := stream.recv_into(rest)):
            raise ConnectionError("Connection closed by peer")
        rest = rest[count:]
    return data


def _view_bytes(tensor: Tensor) -> memoryview:
    """Return the memory of `tensor` without numpy, which may be missing."""
    if not (tensor.is_cpu and tensor.is_contiguous()):
        raise ValueError(f"expected a contiguous CPU tensor, got strides {tensor.stride()} on {tensor.device}")
    if not tensor.nbytes:
        return memoryview(bytearray())
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")
