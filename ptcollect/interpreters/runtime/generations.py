"""Where in the store a private group meets.

A store outlives private groups, and under torchrun also the user's groups and processes. So each attempt to connect is
a generation with a prefix of its own, and the store counts the generations of each rank. No rank enters one twice.

A rank may still enter a generation that a peer used without it, in an earlier life. It cannot finish connecting there,
because that takes an answer from the peer, and it moves on when the peer marks that generation as superseded.
"""

from __future__ import annotations

from torch.distributed.distributed_c10d import PrefixStore, Store

_SUPERSEDED = "superseded"


def enter_generation(store: Store, prefix: str, rank: int) -> Store:
    """Return the store of the first generation of the private group `prefix` that `rank` has not entered before."""
    number = store.add(f"{prefix}/generation/{rank}", 1)
    if number > 1:
        store.set(f"{prefix}/{number - 1}/{_SUPERSEDED}", "1")
    return PrefixStore(f"{prefix}/{number}", store)


def is_superseded(generation: Store) -> bool:
    """Return whether a member has moved on to a later generation."""
    return generation.check([_SUPERSEDED])
