"""Saves and loads a handle's state as per-rank files (parts) in a framework's checkpoint folder."""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

import torch.distributed as dist

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError
from ptcollect.foundation.state.formats import is_checkpoint, read_header, read_step
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.serialization import load_restricted
from ptcollect.foundation.state.slices import MAX_OWNERS, count_saved_twins, list_slice_slots
from ptcollect.foundation.state.slots import Slot, merge_parts, name_slot
from ptcollect.integrations.part_files import SAVE_KEY, PartKey, PendingPart, SaveRecord, list_parts, open_folder
from ptcollect.transforms.parameters.local_steps import are_in_one_round

T = TypeVar("T")


class _Report(NamedTuple):
    """The result of one rank's attempt to read its state files (parts) from a checkpoint folder."""

    group: int
    steps: dict[str, int | None]
    """By file."""
    error: str = ""
    is_distributed: bool = False
    """Whether it is a folder of torch.distributed.checkpoint, as formats 1 and 2 had."""
    missing: str = ""
    """A part that this rank takes over, and has not found."""
    has_shrunk: bool = False
    has_others: bool = False
    """Whether it has read a part of any rank but the first."""


def gather_objects(value: T) -> list[T]:
    """Return the `value` of each rank of the world."""
    values = [value] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(values) > 1:
        dist.all_gather_object(values, value)
    return values


def save_part(handle: Attachment, folder: str | Path, record: SaveRecord | None = None) -> None:
    """Write this rank's present state into `folder`."""
    PendingPart(handle, record or SaveRecord()).write(folder)


def find_parts(handle: Attachment, folder: str | Path, record: SaveRecord | None) -> bool:
    """Return whether `folder` has a part of the save of `record` for this rank. It sends nothing."""
    _, report = _read_parts(handle, folder, handle.slot, record)
    return bool(report.steps or report.error)


def load_parts(
    handle: Attachment,
    folder: str | Path,
    record: SaveRecord | None = None,
    load: Callable[[State], None] | None = None,
    *,
    may_lack_parts: bool = False,
) -> bool:
    """Load the parts of one save, and return whether any rank has found something. All ranks must call this.

    Args:
        handle: the handle that resumes.
        folder: where the parts are.
        record: the save that the framework's files name, the same on all ranks; None accepts the parts of any.
        load: takes the place of ``handle.load_state_dict``.
        may_lack_parts: whether the user has chosen to resume without some that were saved.

    Raises:
        PipelineError: on all ranks, if a part is missing, truncated or of another step; it names the file.
    """
    load = load or handle.load_state_dict
    state, report = _read_parts(handle, folder, handle.slot, record)
    reports = gather_objects(report)
    needed_save = record if record and record.run and not may_lack_parts else None
    if any(each.steps or each.error for each in reports):
        if not all(each.steps for each in reports):
            state, reports = _read_moved_parts(handle, folder, record) or (state, reports)
        _check_files(handle, reports, folder, needed_save)
        _check_steps(handle, reports)
        load(state)
    elif not needed_save and any(each.is_distributed for each in reports):
        _load_distributed(handle, folder, load)
    else:
        return False
    return True


def _read_moved_parts(
    handle: Attachment, folder: str | Path, record: SaveRecord | None
) -> tuple[State, list[_Report]] | None:
    """Read a part on this rank's disk as its own, if nodes have swapped their ranks. All ranks must call this."""
    own = describe_disk(handle, list_parts(*open_folder(folder)))
    disks: list[Disk] = gather_objects(own)
    if (saved_ranks := assign_saved_ranks(disks)) is None:
        return None
    saved_rank = saved_ranks[disks.index(own)]
    state, report = _read_parts(handle, folder, own.slot._replace(rank=saved_rank), record)
    return move_entries(state, saved_rank, own.slot.rank), gather_objects(report)


def _choose_parts(found: list[PartKey], slot: Slot) -> list[PartKey]:
    """Select the per-rank state files that this rank loads, possibly after a change of world size.

    These are the files of the saved ranks whose state this rank takes over. Rank 0's file is the fallback.
    """
    for group in (slot.group,) if slot.is_distinct else (slot.group, 0):
        parts = [key for key in found if key.group == group]
        own = [key for key in parts if key.rank % slot.ranks == slot.rank or key.rank == slot.rank % key.ranks]
        if chosen := own or [key for key in parts if key.rank == 0]:
            return chosen
    return []


def _list_needed_twins(handle: Attachment, part: State) -> range:
    """Return the node-local ranks whose files this rank must read to reassemble state that was split among them.

    The result is empty if the state is still split the same way as when it was saved.
    """
    twins = count_saved_twins(part.get("pipeline", {}))
    if twins != handle.slot.groups:
        return range(twins)
    is_sliced_alike = read_header(part["pipeline"])["shapes"].keys() <= set(handle.list_sliced_parameters())
    return range(0 if is_sliced_alike else twins)


def _read_parts(
    handle: Attachment, folder: str | Path, slot: Slot, record: SaveRecord | None, stale: tuple[PartKey, ...] = ()
) -> tuple[State, _Report]:
    """Read the parts that the rank of `slot` loads. The `stale` ones are known to belong to another save."""
    files, root = open_folder(folder)
    found, parts = [key for key in list_parts(files, root) if key not in stale], {}
    chosen, steps = _choose_parts(found, slot), {}
    unread = list(chosen)
    while unread:
        key = unread.pop(0)
        path = f"{root}/{key.name}"
        try:
            with files.open(path, "rb") as file:
                parts[path] = load_restricted(file, lambda: handle.state_dict(gather=False))
        except Exception as error:  # a truncated file can raise almost anything
            cause = str(error).partition("\n")[0].partition(". ")[0] or type(error).__name__
            return {}, _Report(slot.group, {}, f"cannot read {path} ({cause}); resume from an earlier checkpoint")
        if not _belongs_to_save(key, parts[path].pop(SAVE_KEY, ("", 0)), record):
            parts.clear()
            return _read_parts(handle, folder, slot, record, (*stale, key))
        steps[path] = read_step(parts[path].get("replicas", parts[path]))
        if key == chosen[0]:
            others = [group for group in _list_needed_twins(handle, parts[path]) if group != key.group]
            unread += [
                x for group in others for x in _choose_parts(found, slot._replace(group=group, is_distinct=True))
            ]
        elif key not in chosen:
            parts[path] = {"pipeline": parts[path].get("pipeline", {})}
    needed = [key._replace(rank=rank) for key in chosen[:1] for rank in range(slot.rank, key.ranks, slot.ranks)]
    missing = next((f"{root}/{key.name}" for key in needed if key not in chosen), "")
    has_shrunk = any(key.ranks > slot.ranks for key in chosen[:1])
    has_others = any(key.rank for key in chosen)
    report = _Report(slot.group, steps, "", files.exists(f"{root}/.metadata"), missing, has_shrunk, has_others)
    return merge_parts(parts.values()), report


def _belongs_to_save(key: PartKey, save: tuple[str, int], record: SaveRecord | None) -> bool:
    if record is None:
        return True
    run, step = save
    is_first = key.group == key.rank == 0  # the others may have skipped steps, which `_check_steps` judges
    return run == record.run and (step == record.step or not is_first)


def _check_files(handle: Attachment, reports: list[_Report], folder: str | Path, save: SaveRecord | None) -> None:
    """Raise if a rank cannot read a part, or lacks one. Without a `save`, it is not known which were written."""
    if error := next((report.error for report in reports if report.error), ""):
        raise PipelineError(error)
    for rank, report in enumerate(reports):
        if not report.steps:
            raise PipelineError(
                f"rank {rank} finds no state file of {handle!r} in {folder}, but other ranks do; copy that rank's file "
                "there"
            )
        has_others = any(each.has_others for each in reports if each.group == report.group)
        if report.missing and report.has_shrunk and has_others:
            raise PipelineError(f"rank {rank} needs {report.missing} to resume on fewer ranks; copy it to its disk")
        if report.missing and save and (save.is_joint or has_others):
            raise PipelineError(f"rank {rank} needs {report.missing}, which is missing; copy it to that rank's disk")


def _check_steps(handle: Attachment, reports: list[_Report]) -> None:
    first: dict[int, tuple[str, int | None]] = {}
    may_differ = handle.pipeline.works_on == "parameters" and _are_replicas_whole(reports)
    for report in reports:
        for path, step in report.steps.items():
            other, expected = first.setdefault(report.group, (path, step))
            if step != expected and not (may_differ and are_in_one_round(handle.pipeline, (step or 0, expected or 0))):
                raise PipelineError(
                    f"{path} was saved at step {step}, but {other} was saved at step {expected}; resume from a "
                    "checkpoint that all ranks completed"
                )


def _are_replicas_whole(reports: list[_Report]) -> bool:
    """Return whether, for each model replica, all of its state files were saved at the same step.

    A skipped step can make replicas differ from each other, but not the files of one replica.
    """
    steps = {(path.rpartition("-rank")[2], step) for report in reports for path, step in report.steps.items()}
    return len(dict(steps)) == len(steps) and all(step is not None for _, step in steps)


def _load_distributed(handle: Attachment, folder: str | Path, load_state: Callable[[State], None]) -> None:
    from torch.distributed.checkpoint.api import CheckpointException  # slow to import
    from torch.distributed.checkpoint.state_dict_loader import load

    state = {"sync": handle.state_dict(gather=False)}
    if not state["sync"]:
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is (disabled|unavailable)")
        try:
            load(state, checkpoint_id=folder)
        except CheckpointException as error:  # not an Exception
            cause, _ = next(iter(error.failures.values()))
            raise PipelineError(
                f"cannot load {folder} into {handle!r} ({cause}); resume with the pipeline that saved it, on a shared "
                "file system"
            ) from error
    load_state(state["sync"])


# Lets nodes that have swapped their ranks resume from the parts on their own disks.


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
