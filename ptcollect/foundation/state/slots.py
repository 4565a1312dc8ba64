"""The per-rank keys (slots) of a checkpoint, and how they are divided among several process groups.

`torch.distributed.checkpoint` keeps one value per key, loads only the keys in the template passed to it, and fails on a
key that was not saved. Every checkpoint is therefore padded with empty slots up to `SLOTS`, so that a job of any world
size up to `SLOTS` can request all slots.

Groups with different states, such as pipeline-parallel stages, cannot get new keys either, because older checkpoints
would then fail to load. Instead, each group uses a range (a *band*) in the upper half of the slots, starting with the
entries that its ranks share. The lower half is saved empty, and is filled only by loading a checkpoint without bands.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from ptcollect.errors import PipelineError
from ptcollect.foundation.state.layout import State

SLOTS = 1024
"""The least number of slots in a checkpoint; a larger world has one per rank."""

_BANDS = range(SLOTS // 2, SLOTS)


class Slot(NamedTuple):
    """The place of one rank's state in a checkpoint."""

    rank: int
    ranks: int
    """The size of its group."""
    group: int = 0
    groups: int = 1
    """How many such groups the world has."""
    is_distinct: bool = False
    """Whether other groups have other states, which the names of shards do not tell apart."""


def name_slot(rank: int) -> str:
    """Return the key under which a checkpoint holds the per-rank entries of `rank`."""
    return f"rank{rank}"


def list_filled(checkpoint: State) -> list[int]:
    """Return the ranks whose entries `checkpoint` holds."""
    return [rank for rank in range(checkpoint["ranks"]) if checkpoint.get(name_slot(rank))]


def find_band(group: int, groups: int) -> range:
    """Return the range of checkpoint slots (the band) that is reserved for rank group `group` out of `groups`."""
    width = len(_BANDS) // groups
    return _BANDS[group * width : (group + 1) * width]


def move_to_band(checkpoint: State, slot: Slot) -> State:
    """Return `checkpoint` with its entries moved to the range of keys reserved for this rank's process group.

    The checkpoint is unchanged if the groups need no separate keys, or if the group has too many ranks for its range.
    """
    band = find_band(slot.group, slot.groups)
    if not slot.is_distinct or slot.ranks >= len(band):
        return checkpoint
    entries, header = checkpoint["common"]
    sizes = {key: checkpoint[key] for key in ("step", "ranks")}
    present = [rank for rank in range(_BANDS.start) if name_slot(rank) in checkpoint]
    return {
        **sizes,
        "common": ({}, {"format": header["format"], "bands": slot.groups}),
        **{name_slot(rank): () for rank in present},
        name_slot(band[0]): (entries, header | sizes),
        **{name_slot(band[1 + rank]): checkpoint[name_slot(rank)] for rank in present if 1 + rank < len(band)},
    }


def count_bands(checkpoint: State) -> int:
    """Return the number of rank groups among which the slots of `checkpoint` are divided; 0 if they are undivided."""
    count: int = checkpoint["common"][1].get("bands", 0) if len(checkpoint["common"]) > 1 else 0
    return count


def move_from_band(checkpoint: State) -> State:
    """Move a group's entries from its reserved slots back to the ordinary layout; the inverse of `move_to_band`.

    Raises:
        PipelineError: it was loaded with the template of another number of groups.
    """
    if not (groups := count_bands(checkpoint)):
        return checkpoint
    bands = [find_band(group, groups) for group in range(groups)]
    found = [band for band in bands if checkpoint.get(name_slot(band[0]))]
    if len(found) != 1:
        raise PipelineError(
            f"the checkpoint holds the states of {groups} groups of ranks, such as pipeline-parallel stages, but the "
            f"current job is not divided into {groups} groups; load it with as many groups as it was saved with"
        )
    (entries, header), slots = checkpoint[name_slot(found[0][0])], enumerate(found[0][1:])
    own = {name_slot(rank): checkpoint[name_slot(slot)] for rank, slot in slots if name_slot(slot) in checkpoint}
    return {"step": header["step"], "ranks": header["ranks"], "common": (entries, header), **own}


def merge_parts(parts: Iterable[State]) -> State:
    """Return one checkpoint with the slots of all `parts`, which ranks of one group saved without gathering."""
    merged: State = {}
    for part in parts:
        for key, value in part.items():
            merged[key] = (
                merge_parts([merged.get(key, {}), value]) if isinstance(value, dict) else merged.get(key) or value
            )
    return merged
