"""The transport that sends CPU tensors over a gloo backend."""

from __future__ import annotations

import ctypes
import itertools
from collections.abc import Callable, Mapping
from concurrent import futures
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d  # P2POp rejects a dist.isend that a profiler has wrapped

from ptcollect.engine.distributed.threads import in_thread
from ptcollect.engine.distributed.transports.transport import (
    CPU,
    BackendTransport,
    Operation,
    Transport,
    TransportError,
)
from ptcollect.foundation.torch_internals import groups
from ptcollect.foundation.torch_internals.batches import PrivateP2POp

ConnectGloo = Callable[[Callable[[], bool]], Transport]
"""Connects gloo, and gives up when its argument returns True."""

_MAX_DUPLEX_RANKS = 8  # gloo connects every pair of ranks, so a second lane doubles the descriptors
_UNUSED_TAG = 2**31 - 1
_SLICE = timedelta(seconds=0.25)
_GRACE = timedelta(seconds=1)  # for a collective to fail once its connections are closed


def count_lanes(size: int) -> int:
    """Return how many gloo connections to open between each pair of ranks in a group of `size`.

    Small groups get one for each direction. If both directions share a connection, gloo's I/O thread spins while a send
    holds the lock, and gloo's ready-to-receive messages queue behind tensor data.
    """
    return 2 if size <= _MAX_DUPLEX_RANKS else 1


class GlooTransport(BackendTransport):
    """A `Transport` for CPU tensors over a gloo backend.

    Args:
        backend: a ``ProcessGroupGloo``.
        rank: this rank in it.
        size: its number of ranks.
        timeout: of each wait.
        has_peer_failed: asked while a collective runs, because that does not always notice a closed connection.
        is_borrowed: whether the user sends on `backend` too, and keeps it after a normal end.
    """

    name = "gloo"

    def __init__(
        self,
        backend: Any,
        rank: int,
        size: int,
        timeout: timedelta,
        has_peer_failed: Callable[[], bool],
        *,
        is_borrowed: bool = False,
    ) -> None:
        super().__init__(backend, timeout)
        self._rank, self._size, self._lanes = rank, size, count_lanes(size)
        self._has_peer_failed, self._is_borrowed = has_peer_failed, is_borrowed
        self._first_tag = 2**30 if is_borrowed else 0
        self._unfinished: set[Any] = set()  # the Works of collectives
        self._unconnected: set[int] = set()

    def exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], buffers: dict[int, Tensor], tag: int
    ) -> list[Operation]:
        self._add_buffers(receive, buffers)
        backend, rank, lanes = self._get_backend(), self._rank, self._lanes
        tag = self._first_tag + tag * lanes
        ops: list[Any] = []
        for peer in receive:
            ops += [PrivateP2POp.create(c10d.irecv, buffers[peer], peer, backend, tag + (peer > rank) % lanes)]
        for peer in send:
            ops += [PrivateP2POp.create(c10d.isend, send[peer], peer, backend, tag + (rank > peer) % lanes)]
        works, operations = dist.batch_isend_irecv(ops) if ops else [], []
        for op, work in zip(ops, works, strict=True):
            action = "sending" if op.is_send else "receiving"
            # Each wait takes the whole timeout at once: one that runs out closes every connection of the group.
            operations += [Operation(action, op.tensor.nbytes, op.peer, partial(work.wait, self.timeout))]
        return operations

    def all_reduce(self, tensor: Tensor) -> list[Operation]:
        work = self._start_all_reduce(tensor)
        self._unfinished.add(work)
        return [Operation("all-reducing", tensor.nbytes, None, partial(self._wait_for_collective, work))]

    def _wait_for_collective(self, work: Any) -> None:
        for _ in range(max(1, round(self.timeout / _SLICE))):
            try:
                work.wait(_SLICE)
            except RuntimeError as error:
                if "timed out" not in str(error).lower():
                    raise
            else:
                self._unfinished.discard(work)
                return
            if self._has_peer_failed():
                raise TransportError("another rank failed and aborted the call")
        raise TransportError(f"the all-reduce did not finish within {self.timeout.total_seconds():g} s")

    def has_lost_peer(self) -> bool:
        # A rank that notices drops its own connections, so the neighbors suffice.
        backend, neighbors = self._backend, {(self._rank - 1) % self._size, (self._rank + 1) % self._size}
        peers = neighbors - {self._rank} - self._unconnected
        return backend is None or any(groups.is_pair_closed(backend, peer) for peer in peers)

    def flush(self) -> None:
        if self._is_borrowed:
            self._backend = None

    def close(self) -> None:
        backend, self._backend = self._backend, None
        if backend is None:
            return
        # Only a wait that times out closes all pairs; releasing the backend does not while a traceback holds it.
        # A closed pair does not wait, so all of them are tried.
        for peer, lane in itertools.product(range(self._size), range(groups.count_connections(backend))):
            if peer != self._rank and peer not in self._unconnected:
                with suppress(RuntimeError):
                    buffer = torch.empty(1, dtype=torch.uint8, device=CPU)
                    backend.recv([buffer], peer, _UNUSED_TAG - lane).wait(timedelta(milliseconds=1))
        # gloo does not wake a collective whose message was in transit, and the backend's destructor would wait for it
        # until the timeout. Such a backend is never freed, not even when the interpreter ends.
        works, self._unfinished = self._unfinished, set()
        if not all(map(_wait_for_end, list(works))):
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(backend))


class LazyGlooTransport(GlooTransport):
    """A gloo transport whose `backend` connects each pair at its first message. It keeps `store` alive for that.

    It calls `on_wait` at intervals while a pair connects.
    """

    def __init__(
        self,
        backend: Any,
        rank: int,
        size: int,
        timeout: timedelta,
        has_peer_failed: Callable[[], bool],
        store: object,
        on_wait: Callable[[], None],
    ) -> None:
        super().__init__(backend, rank, size, timeout, has_peer_failed)
        self._store, self._unconnected = store, set(range(size))
        self._on_wait = on_wait

    def is_connected(self, peer: int) -> bool:
        return peer not in self._unconnected

    def exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], buffers: dict[int, Tensor], tag: int
    ) -> list[Operation]:
        if self._unconnected.isdisjoint(send) and self._unconnected.isdisjoint(receive):
            return super().exchange(send, receive, buffers, tag)
        # A first message blocks until its peer connects, and gloo keeps waiting for one that has given up.
        starting = in_thread(partial(super().exchange, send, receive, buffers, tag), "ptcollect connect")
        while not futures.wait([starting], _SLICE.total_seconds()).done:
            if self._backend is None or self._has_peer_failed():
                raise TransportError("another rank failed and aborted the call")
            self._on_wait()
        operations = starting.result()
        self._unconnected.difference_update(send, receive)
        return operations


class DeferredAllReduce:
    """Provides all-reduce, through a lazily connected gloo backend, to transports that do not implement it.

    gloo costs a port, threads and sockets, and most runs need no all-reduce. It is connected in the first wait, so that
    starting an all-reduce never waits for a peer.
    """

    def __init__(self, connect: ConnectGloo, timeout: timedelta) -> None:
        self._connect, self._timeout = connect, timeout
        self._gloo: Transport | None = None
        self._queued: list[tuple[Tensor, list[Operation]]] = []
        self._is_closed = False

    def start(self, tensor: Tensor, has_lost_peer: Callable[[], bool]) -> list[Operation]:
        """See `Transport.all_reduce`."""
        if self._gloo is not None:
            return self._gloo.all_reduce(tensor)
        started: list[Operation] = []
        self._queued.append((tensor, started))
        return [Operation("all-reducing", tensor.nbytes, None, partial(self._wait, started, has_lost_peer))]

    def _wait(self, operations: list[Operation], has_lost_peer: Callable[[], bool]) -> None:
        if self._gloo is None and not self._is_closed:
            self._gloo = self._connect(has_lost_peer)
            self._gloo.set_timeout(self._timeout)
            queued, self._queued = self._queued, []
            for tensor, started in queued:
                started += self._gloo.all_reduce(tensor)
        if self._is_closed:
            self.close()  # it may have been connecting meanwhile
            raise TransportError("the connection was closed")
        while operations:
            operations.pop(0).wait()

    def set_timeout(self, timeout: timedelta) -> None:
        """See `Transport.set_timeout`."""
        self._timeout = timeout
        if self._gloo is not None:
            self._gloo.set_timeout(timeout)

    def close(self) -> None:
        """See `Transport.close`."""
        self._is_closed, self._queued = True, []
        if self._gloo is not None:
            self._gloo.close()


def _wait_for_end(work: Any) -> bool:
    """Wait briefly for the collective `work`, and return whether it has completed, successfully or not."""
    with suppress(RuntimeError):
        work.wait(_GRACE)
    return bool(work.is_completed())
