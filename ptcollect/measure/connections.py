"""Measures the bandwidth of links over which ptcollect opens several TCP connections per peer."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ptcollect.engine.distributed.process_groups import members_of
from ptcollect.engine.distributed.transports.choice import connect_host
from ptcollect.engine.distributed.transports.sockets import SocketTransport
from ptcollect.engine.distributed.transports.transport import Transport
from ptcollect.measure.devices import CPU, wait_for_ranks
from ptcollect.measure.gather import gather_json
from ptcollect.measure.link import FIRST_LARGE, LONG_ENOUGH, Matrix, list_peers

_LARGEST = 256 << 20  # bytes
_ROUND_TRIPS = 15  # that a message must take, so that slow start is a small part of it

_measurements = itertools.count()


def measure_connections(track: Callable[[Sequence[Any], str], Iterable[Any]]) -> tuple[str, Matrix | None]:
    """Measure the bandwidth of the transport that ptcollect selects for CPU tensors on the default process group.

    All ranks must call this, and all get the result.

    Args:
        track: yields the items that it is given, and shows the progress.

    Returns:
        The name of the transport, and the bytes per second between all ranks if it has several connections per peer.
    """
    (members,) = members_of(None)
    store = dist.PrefixStore(f"ptcollect/measure/{next(_measurements)}", members.store)  # type: ignore[attr-defined]
    with closing(connect_host(members, store, lambda: False, lambda: False)) as transport:
        rates: list[float | None] = [None] * members.size
        is_striped = isinstance(transport, SocketTransport)
        for peer in track(list_peers(members.rank, members.size), "connections") if is_striped else ():
            wait_for_ranks(CPU)
            if peer is not None and members.rank < peer:
                rates[peer] = _send_messages(transport, peer)
            if peer is not None:
                _receive_messages(transport, peer)
            if peer is not None and members.rank > peer:
                rates[peer] = _send_messages(transport, peer)
        table = gather_json(rates, CPU)  # also keeps the transport open until all ranks have finished
    return transport.name, table if is_striped else None


def _send_messages(transport: Transport, peer: int) -> float:
    """Measure the bandwidth to `peer` by sending messages of increasing size; return the last one's bytes per second.

    Each message is preceded by its size, and is acknowledged by the peer.
    """
    size, rate = FIRST_LARGE, 0.0
    while size:
        round_trip = _time_send(transport, peer, torch.tensor([size], device=CPU).view(torch.uint8))
        seconds = _time_send(transport, peer, torch.ones(size, dtype=torch.uint8, device=CPU))
        rate = size / max(seconds - round_trip, seconds / 2)
        size = 4 * size if seconds < LONG_ENOUGH + _ROUND_TRIPS * round_trip and size < _LARGEST else 0
    _time_send(transport, peer, torch.zeros(8, dtype=torch.uint8, device=CPU))
    return rate


def _receive_messages(transport: Transport, peer: int) -> None:
    while size := int(_receive(transport, peer, 8).view(torch.int64)):
        _receive(transport, peer, size)


def _time_send(transport: Transport, peer: int, data: Tensor) -> float:
    began = time.perf_counter()
    for operation in transport.exchange({peer: data}, {peer: 1}, {}, 0):
        operation.wait()
    return time.perf_counter() - began


def _receive(transport: Transport, peer: int, size: int) -> Tensor:
    buffers: dict[int, Tensor] = {}
    transport.exchange({}, {peer: size}, buffers, 0)[0].wait()
    transport.exchange({peer: torch.zeros(1, dtype=torch.uint8, device=CPU)}, {}, {}, 0)[0].wait()
    return buffers[peer]
