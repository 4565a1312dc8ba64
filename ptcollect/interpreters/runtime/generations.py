"""Store prefixes that separate the successive attempts to connect a private group.

A store outlives private groups, and under torchrun also the user's groups and processes. So each attempt to connect is
a generation with a prefix of its own, and the store counts the generations of each rank. No rank enters one twice.

A rank may still enter a stale generation that a peer used alone, before a restart. It cannot finish connecting there,
because that needs an answer from the peer, and it enters the next one when the peer marks the stale one as superseded.
"""

from __future__ import annotations

from torch.distributed.distributed_c10d import PrefixStore, Store

_SUPERSEDED = "superseded"


def enter_generation(store: Store, prefix: str, rank: int) -> Store:
    """Start `rank`'s next connection attempt (generation) for the group `prefix`, and return its prefixed store."""
    number = store.add(f"{prefix}/generation/{rank}", 1)
    if number > 1:
        store.set(f"{prefix}/{number - 1}/{_SUPERSEDED}", "1")
    return PrefixStore(f"{prefix}/{number}", store)


def is_superseded(generation: Store) -> bool:
    """Return whether a rank has abandoned this connection attempt (generation) for a later one."""
    return generation.check([_SUPERSEDED])
