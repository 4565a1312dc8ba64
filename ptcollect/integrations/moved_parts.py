"""Lets nodes that have swapped their ranks resume from the parts on their own disks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.state.formats import is_checkpoint
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.slices import MAX_OWNERS, count_saved_twins, list_slice_slots
from ptcollect.foundation.state.slots import Slot, name_slot
from ptcollect.integrations.part_files import PartKey


class Disk(NamedTuple):
    """What one rank finds on its disk."""

    slot: Slot
    shard: str
    """The part of the model that this rank holds."""
    saved_ranks: tuple[int, ...]
    """The ranks of its group whose parts it may take; empty if it may take only its own."""


def describe_disk(handle: Attachment, found: Sequence[PartKey]) -> Disk:
    """Return the `Disk` of this rank, which has `found` these parts."""
    slot, pipeline = handle.slot, handle.pipeline
    # The state of gossip refers to a rank's neighbors, and that of a custom stage may refer to the rank.
    is_interchangeable = pipeline.consensus and not pipeline._traits.has_custom_class and not slot.is_distinct
    keys = [key for key in found if (key.group, key.ranks) == (slot.group, slot.ranks)]
    return Disk(slot, handle._handle.shard, tuple(key.rank for key in keys) if is_interchangeable else ())


def assign_saved_ranks(disks: Sequence[Disk]) -> list[int] | None:
    """Return the saved rank that each rank continues; None unless the disks hold one whole checkpoint of equal nodes.

    The ranks of a group that find the same parts share a disk, and take those parts in order.
    """
    nodes_by_group: dict[int, dict[tuple[int, ...], list[Disk]]] = defaultdict(lambda: defaultdict(list))
    for disk in disks:
        nodes_by_group[disk.slot.group][disk.saved_ranks].append(disk)
    if not all(map(_is_whole, nodes_by_group.values())):
        return None
    assigned = []
    for disk in disks:
        node = nodes_by_group[disk.slot.group][disk.saved_ranks]
        assigned.append(disk.saved_ranks[sorted(node).index(disk)])
    return assigned


def _is_whole(nodes: dict[tuple[int, ...], list[Disk]]) -> bool:
    members = [disk for node in nodes.values() for disk in node]
    saved = sorted(rank for saved_ranks in nodes for rank in saved_ranks)
    has_each_part_once = saved == list(range(len(members)))
    has_equal_nodes = len({*map(len, nodes), *map(len, nodes.values())}) == 1
    are_replicas = len({disk.shard for disk in members}) == 1
    return has_each_part_once and has_equal_nodes and are_replicas


def move_entries(state: State, saved_rank: int, rank: int) -> State:
    """Return the checkpoints in `state` with the entries of `saved_rank` in the slots of `rank`."""
    if not is_checkpoint(state):
        return {key: move_entries(x, saved_rank, rank) if isinstance(x, dict) else x for key, x in state.items()}
    moves = [(saved_rank, rank)]
    for twin in range(count_saved_twins(state)):
        sources, targets = (list_slice_slots([twin], each, MAX_OWNERS)[1:] for each in (saved_rank, rank))
        moves += zip(sources, targets, strict=False)
    moved = dict(state)
    for source, target in moves:
        moved[name_slot(source)] = state.get(name_slot(target), ())
        moved[name_slot(target)] = state.get(name_slot(source), ())
    return moved
