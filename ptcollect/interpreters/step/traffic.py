"""Counts what this process sends: ``with pc.traffic() as t: ...``."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields
from typing import Any

from torch import Tensor

from ptcollect.stages.comm.collectives import Collective
from ptcollect.stages.comm.requests import AllReduce, Exchange, Request

_lock = threading.Lock()
_active: list[Traffic] = []


@dataclass
class Traffic:
    """Counters of the data that one rank has passed to the network.

    >>> import ptcollect as pc
    >>> with pc.traffic() as t:
    ...     pass
    >>> t
    Traffic(bytes=0, messages=0, rounds=0, agreement_bytes=0)
    """

    bytes: int = 0
    """Payload bytes sent. A native all-reduce is counted as a ring, whatever the backend does inside."""
    messages: int = 0
    """Payload messages sent; empty transfers are not counted."""
    rounds: int = 0
    """Exchanges and collectives that carried payload, summed over leaves or buckets."""
    agreement_bytes: int = 0
    """Bytes of metadata sent for the consistency check that precedes the payload."""

    def count(self, request: Request[object], rank: int, size: int) -> None:
        """Add the traffic that `rank`, in a group of `size` ranks, sends for `request`."""
        if isinstance(request, Exchange):
            sizes = [packet.data.nbytes for packet in request.send.values() if packet.data.nbytes]
            if request.control:
                self.agreement_bytes += sum(sizes)
            else:
                self.bytes += sum(sizes)
                self.messages += len(sizes)
                self.rounds += 1
        elif isinstance(request, Collective):
            peers = len(request.ranks) - 1 if request.part else 0
            self.bytes += peers * request.part * request.tensor.itemsize
            self.messages += peers
            self.rounds += 1
        elif isinstance(request, AllReduce):
            numel = sum(map(Tensor.numel, request.others), request.tensor.numel())
            share, longer = divmod(numel, size)
            self.bytes += 2 * (numel - share - (rank < longer)) * request.tensor.itemsize
            self.messages += 2 * (size - 1)
            self.rounds += 1


def by_rank(ranks: Sequence[Traffic]) -> dict[str, Any]:
    """Return a dict from the name of each `Traffic` counter to the list of its values on `ranks`."""
    return {field.name: [getattr(each, field.name) for each in ranks] for field in fields(Traffic)}


@contextmanager
def traffic() -> Iterator[Traffic]:
    """Count everything that pipelines of this process send while the block runs, on any thread.

    Returns:
        A context manager that yields a `Traffic`, whose counters grow with each call and match `simulate` exactly.

    >>> import torch, ptcollect as pc
    >>> with pc.traffic() as t:
    ...     _ = pc.scale(2.0)(torch.ones(3))
    >>> t.bytes
    0
    """
    counter = Traffic()
    with _lock:
        _active.append(counter)
    try:
        yield counter
    finally:
        with _lock:
            _active[:] = [other for other in _active if other is not counter]


def count(request: Request[object], rank: int, size: int) -> None:
    """Add the traffic of `request` to the counters of all open `traffic` blocks."""
    if _active:
        with _lock:
            for counter in _active:
                counter.count(request, rank, size)
