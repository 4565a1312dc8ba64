"""Awaitable requests for the reduce-scatter, all-to-all and all-gather collectives.

A stream-ordered backend such as NCCL runs each as one native call. Other backends and the simulator run the equivalent
point-to-point `Exchange`.
"""

from __future__ import annotations

import functools
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from ptcollect.kernels.pool import allocate
from ptcollect.stages.comm.requests import Exchange, Packet, Request

Kind: TypeAlias = Literal["reduce_scatter", "all_to_all", "all_gather"]


@dataclass(eq=False)
class Collective(Request[Tensor]):
    """A request to reduce-scatter, all-to-all or all-gather the flat, contiguous `tensor` among `ranks`.

    A backend with native collectives writes the result to `out` and responds with None. Any other backend runs the
    sends and receives of `as_exchange`, and responds with the received packets.
    """

    kind: Kind
    tensor: Tensor
    ranks: tuple[int, ...]
    """The participating ranks, in the order of their parts."""
    position: int
    """The index of this rank in `ranks`."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.device, count = self.tensor.device, len(self.ranks)
        self.part = self.tensor.numel() // (1 if self.kind == "all_gather" else count)
        """The number of elements that this rank sends to each other rank."""
        numel = self.part if self.kind == "reduce_scatter" else self.part * count
        self.out = allocate(numel, self.tensor.dtype, self.device)

    def __await__(self) -> Generator[Any, Any, Tensor]:
        received: Any = yield from super().__await__()
        if received is not None and self.part and self.device.type != "meta":
            self._complete(received)
        return self.out

    def as_exchange(self) -> Exchange:
        """Return the point-to-point sends and receives that are equivalent to this collective."""
        peers = {rank: index for index, rank in enumerate(self.ranks) if index != self.position}
        send = {rank: Packet(self._get_input(index).view(torch.uint8), self.part) for rank, index in peers.items()}
        receive = dict.fromkeys(peers, (self.part, self.part * self.tensor.itemsize))
        places = {}
        if self.kind != "reduce_scatter":
            places = {rank: self._get_part(self.out, index).view(torch.uint8) for rank, index in peers.items()}
        exchange = Exchange(self.about, send, receive, self.device, places, control=False, is_collective=True)
        exchange.made_at = self.made_at
        return exchange

    def _complete(self, received: dict[int, Packet]) -> None:
        """Combine this rank's own part with the received parts in `out`. Sums are taken in the order of `ranks`."""
        own = self._get_input(self.position)
        if self.kind != "reduce_scatter":
            self._get_part(self.out, self.position).copy_(own)
            return
        first, *others = (received[rank].data.view(own.dtype) if rank in received else own for rank in self.ranks)
        self.out.copy_(first)
        for part in others:
            self.out.add_(part)

    def _get_input(self, index: int) -> Tensor:
        return self.tensor if self.kind == "all_gather" else self._get_part(self.tensor, index)

    def _get_part(self, whole: Tensor, index: int) -> Tensor:
        return whole[index * self.part : (index + 1) * self.part]


@functools.lru_cache(maxsize=1024)
def find_position(ranks: tuple[int, ...], rank: int, size: int) -> int | None:
    """Return the index of `rank` in `ranks`; None if it is absent, or `ranks` has duplicates or invalid ranks."""
    is_valid = rank in ranks and len(set(ranks)) == len(ranks) and set(ranks) <= set(range(size))
    return ranks.index(rank) if is_valid else None
