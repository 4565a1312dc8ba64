"""Where in the store a private group meets.

A store outlives private groups, and under torchrun also the user's groups and processes. So each attempt to connect is
a generation with a prefix of its own, and the store counts the generations of each rank. No rank enters one twice.

A rank may still enter a generation that a peer used without it, in an earlier life. It cannot finish connecting there,
because that takes an answer from the peer, and it moves on when the peer marks that generation as superseded.
"""

from __future__ import annotations

from dataclasses import dataclass

from torch.distributed.distributed_c10d import PrefixStore, Store

_SUPERSEDED = "superseded"


@dataclass(frozen=True)
class Generations:
    """The generations of one private group, as `rank` sees them."""

    store: Store
    prefix: str
    rank: int

    def enter_next(self) -> Store:
        """Return the store of the first generation that this rank has not entered before."""
        number = self.store.add(f"{self.prefix}/generation/{self.rank}", 1)
        if number > 1:
            self.store.set(f"{self.prefix}/{number - 1}/{_SUPERSEDED}", "1")
        return PrefixStore(f"{self.prefix}/{number}", self.store)


def is_superseded(generation: Store) -> bool:
    """Return whether a member has moved on to a later generation."""
    return generation.check([_SUPERSEDED])
