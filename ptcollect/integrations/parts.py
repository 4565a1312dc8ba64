"""Loads a handle's state from the per-rank files (parts) in a framework's checkpoint folder."""

from __future__ import annotations

import warnings
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, TypeVar

import torch.distributed as dist

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError
from ptcollect.foundation.state.formats import read_header, read_step
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.serialization import load_restricted
from ptcollect.foundation.state.slices import count_saved_twins
from ptcollect.foundation.state.slots import Slot, merge_parts
from ptcollect.integrations.moved_parts import Disk, assign_saved_ranks, describe_disk, move_entries
from ptcollect.integrations.part_files import DRAFT_SUFFIX, PartKey, list_parts, open_folder, save_part
from ptcollect.transforms.parameters.local_steps import are_in_one_round

__all__ = ["gather_objects", "load_parts", "save_part"]

T = TypeVar("T")

_FRAMEWORK_FILES = ("model*.safetensors", "pytorch_model*", "optimizer*", "random_states_*")  # of accelerate


class _Report(NamedTuple):
    """The result of one rank's attempt to read its state files (parts) from a checkpoint folder."""

    group: int
    steps: dict[str, int | None]
    """By file."""
    error: str = ""
    is_distributed: bool = False
    """Whether it is a folder of torch.distributed.checkpoint, as formats 1 and 2 had."""
    missing: str = ""
    """A part that this rank takes over because the world has shrunk, and has not found."""
    has_others: bool = False
    """Whether it has read a part of any rank but the first."""


def gather_objects(value: T) -> list[T]:
    """Return the `value` of each rank of the world."""
    values = [value] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(values) > 1:
        dist.all_gather_object(values, value)
    return values


def load_parts(handle: Attachment, folder: str | Path, load: Callable[[State], None] | None = None) -> bool:
    """Load what `save_part` wrote, and return whether any rank has found something. All ranks must call this.

    `load` takes the place of ``handle.load_state_dict``.

    Raises:
        PipelineError: on all ranks, if a part is missing, truncated or of another step; it names the file.
    """
    load = load or handle.load_state_dict
    state, report = _read_parts(handle, folder, handle.slot)
    reports = gather_objects(report)
    if any(each.steps or each.error for each in reports):
        if not all(each.steps for each in reports):
            state, reports = _read_moved_parts(handle, folder) or (state, reports)
        _check_reports(handle, reports, folder)
        load(state)
    elif any(each.is_distributed for each in reports):
        _load_distributed(handle, folder, load)
    else:
        return False
    return True


def _read_moved_parts(handle: Attachment, folder: str | Path) -> tuple[State, list[_Report]] | None:
    """Read a part on this rank's disk as its own, if nodes have swapped their ranks. All ranks must call this."""
    own = describe_disk(handle, list_parts(*open_folder(folder)))
    disks: list[Disk] = gather_objects(own)
    if (saved_ranks := assign_saved_ranks(disks)) is None:
        return None
    saved_rank = saved_ranks[disks.index(own)]
    state, report = _read_parts(handle, folder, own.slot._replace(rank=saved_rank))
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


def _read_parts(handle: Attachment, folder: str | Path, slot: Slot) -> tuple[State, _Report]:
    files, root = open_folder(folder)
    found, parts = list_parts(files, root), {}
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
        steps[path] = _read_part_step(parts[path])
        if isinstance(folder, Path) and _is_outdated(handle, Path(path), steps[path]):
            problem = f"a save was interrupted before it could replace {path}; resume from an earlier checkpoint"
            return {}, _Report(slot.group, {}, f"{problem}. If this one is whole, delete {path}{DRAFT_SUFFIX}")
        if key == chosen[0]:
            others = [group for group in _list_needed_twins(handle, parts[path]) if group != key.group]
            unread += [
                x for group in others for x in _choose_parts(found, slot._replace(group=group, is_distinct=True))
            ]
        elif key not in chosen:
            parts[path] = {"pipeline": parts[path].get("pipeline", {})}
    needed = [key._replace(rank=rank) for key in chosen[:1] for rank in range(slot.rank, key.ranks, slot.ranks)]
    missing = [f"{root}/{key.name}" for key in needed if key not in chosen and key.ranks > slot.ranks]
    has_others = any(rank for _, rank, _ in chosen)
    report = _Report(slot.group, steps, "", files.exists(f"{root}/.metadata"), next(iter(missing), ""), has_others)
    return merge_parts(parts.values()), report


def _read_part_step(part: State) -> int | None:
    return read_step(part.get("replicas", part))


def _is_outdated(handle: Attachment, part: Path, step: int | None) -> bool:
    """Return whether a save began to overwrite the checkpoint, and ended before its draft replaced `part`."""
    draft = part.with_name(part.name + DRAFT_SUFFIX)
    if not zipfile.is_zipfile(draft):  # the framework begins only after the draft is whole
        return False
    times = [path.stat().st_mtime_ns for pattern in _FRAMEWORK_FILES for path in part.parent.parent.glob(pattern)]
    if max(times, default=0) < draft.stat().st_mtime_ns:
        return False
    with draft.open("rb") as file:  # a mirror may have kept the draft of a save that has ended
        draft_step = _read_part_step(load_restricted(file, lambda: handle.state_dict(gather=False)))
    return (draft_step or 0) > (step or 0)


def _check_reports(handle: Attachment, reports: list[_Report], folder: str | Path) -> None:
    if error := next((report.error for report in reports if report.error), ""):
        raise PipelineError(error)
    first: dict[int, tuple[str, int | None]] = {}
    may_differ = handle.pipeline.works_on == "parameters" and _are_replicas_whole(reports)
    for rank, report in enumerate(reports):
        if not report.steps:
            missing = PartKey(report.group, 0, handle.slot.ranks).name
            raise PipelineError(
                f"rank {rank} finds no state file of {handle!r} in {folder}, but other ranks do; copy that rank's file "
                f"or {missing} there, or delete the folder on all machines for a fresh state"
            )
        if report.missing and any(each.has_others for each in reports if each.group == report.group):
            raise PipelineError(
                f"rank {rank} needs {report.missing} to resume on fewer ranks; copy it to that rank's disk. If it is "
                "lost, put the first rank's state file on all disks and delete the other ranks' files, to resume from "
                "the first rank's state"
            )
        for path, step in report.steps.items():
            other, expected = first.setdefault(report.group, (path, step))
            if step != expected and not (may_differ and are_in_one_round(handle.pipeline, (step or 0, expected or 0))):
                raise PipelineError(
                    f"{path} was saved at step {step}, but {other} was saved at step {expected}; resume from a "
                    "checkpoint that all ranks completed, or delete all state files except the first rank's to "
                    "resume from that rank's state"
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
                "file system, or delete the folder for a fresh state"
            ) from error
    load_state(state["sync"])
