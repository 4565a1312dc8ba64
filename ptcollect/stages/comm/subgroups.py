"""Communication requests among a subset of the ranks of a mesh dim, for the stages inside ``shard()``.

These stages number the ranks of their subgroup from 0. The requests translate those numbers to ranks of the whole mesh
dim, so the code that executes them needs no additional group.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ptcollect.stages.comm.collectives import Collective
from ptcollect.stages.comm.requests import About, AllReduce, Exchange, Packet


class SubgroupExchange(Exchange):
    """A batch of sends and receives whose peers are identified by their index in the subgroup ``about.subgroup``."""

    def __post_init__(self) -> None:
        super().__post_init__()
        ranks = self.about.subgroup
        self._senders = tuple(self.receive)
        self.send = {ranks[peer]: packet for peer, packet in self.send.items()}
        self.receive = {ranks[peer]: sizes for peer, sizes in self.receive.items()}
        self.places = {ranks[peer]: place for peer, place in self.places.items()}

    def __await__(self) -> Generator[Any, Any, dict[int, Packet]]:
        received = yield from super().__await__()
        return {peer: received[self.about.subgroup[peer]] for peer in self._senders}


@dataclass(eq=False)
class SubgroupAllReduce(AllReduce):
    """An all-reduce within a subgroup of the ranks, implemented as a reduce-scatter and an all-gather.

    The all-reduce of the CPU transports cannot be used, because it always sums over all ranks.
    """

    position: int = field(kw_only=True)
    """The index of this rank in ``about.subgroup``."""

    def __await__(self) -> Generator[Any, Any, Tensor]:
        self._mark_awaited()
        return self._sum().__await__()

    async def _sum(self) -> Tensor:
        ranks, values = self.about.subgroup, self.read()
        padded = torch.nn.functional.pad(values.flatten(), (0, -values.numel() % len(ranks)))
        part = await Collective(self.about, "reduce_scatter", padded, ranks, self.position)
        total = await Collective(self.about, "all_gather", part, ranks, self.position)
        self.write(total[: values.numel()].view_as(values))
        return self.tensor


def request_all_reduce(about: About, rank: int, *tensors: Tensor) -> AllReduce:
    """Create a request to all-reduce (sum) `tensors` in place.

    The sum covers ``about.subgroup`` if that is set, and otherwise the whole mesh dim. `rank` is this rank's index
    among the participants.
    """
    if about.subgroup:
        return SubgroupAllReduce(about, tensors[0], tensors[1:], position=rank)
    return AllReduce(about, tensors[0], tensors[1:])
