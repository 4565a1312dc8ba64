"""Saves and loads a handle's state in a framework's checkpoint folder. Each rank independently writes one file."""

from __future__ import annotations

import logging
import re
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
import torch
import torch.distributed as dist

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError
from ptcollect.foundation.state.formats import read_header, read_step
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.serialization import load_restricted
from ptcollect.foundation.state.slices import count_saved_twins
from ptcollect.foundation.state.slots import Slot, merge_parts
from ptcollect.transforms.parameters.local_steps import are_in_one_round

SUBFOLDER = "ptcollect"
"""Where the state is, inside a framework's checkpoint folder."""

_NAME = re.compile(r"group(\d+)-rank(\d+)-of-(\d+)\.pt")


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


def save_part(handle: Attachment, folder: str | Path) -> None:
    """Atomically write this rank's state file into `folder`, which may be a URL."""
    if not (state := handle.state_dict(gather=False)):
        return
    (files, root), slot = fsspec.core.url_to_fs(str(folder)), handle.slot
    path = f"{root}/{_name_part(slot.group, slot.rank, slot.ranks)}"
    try:
        files.makedirs(root, exist_ok=True)
        with files.open(f"{path}.tmp", "wb") as file:
            torch.save(state, file)
        files.mv(f"{path}.tmp", path)
    except (OSError, RuntimeError) as error:
        raise PipelineError(f"cannot write {path} ({error}); check that every rank can write there") from error
    for key in _list_parts(files, root):
        if key[2] != slot.ranks or key[0] >= slot.groups:  # an earlier save with another world size
            with suppress(FileNotFoundError):
                files.rm(f"{root}/{_name_part(*key)}")


def load_parts(handle: Attachment, folder: str | Path) -> bool:
    """Load what `save_part` wrote, and return whether any rank has found something. All ranks must call this.

    Raises:
        PipelineError: on all ranks, if a part is missing, truncated or of another step; it names the file.
    """
    state, own = _read_parts(handle, str(folder))
    reports: list[Any] = [own] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(reports) > 1:
        dist.all_gather_object(reports, own)
    if any(report.steps or report.error for report in reports):
        _check_reports(handle, reports, folder)
        handle.load_state_dict(state)
    elif any(report.is_distributed for report in reports):
        _load_distributed(handle, folder)
    else:
        return False
    return True


def resume(handle: Attachment, checkpoint: str | Path, subfolder: str = SUBFOLDER) -> None:
    """Load the state from a framework's checkpoint folder, if it has one."""
    if load_parts(handle, Path(checkpoint, subfolder)):
        return
    single_file = Path(checkpoint, "ptcollect.pt")  # written by the callback that earlier manuals showed
    if single_file.exists():
        handle.load_state_dict(torch.load(single_file, map_location="cpu", weights_only=True))
    else:
        report_fresh_state(handle, checkpoint)


def report_fresh_state(handle: Attachment, checkpoint: object) -> None:
    """Log that `checkpoint` was written without ptcollect."""
    if handle.pipeline.stateful:
        logging.getLogger("ptcollect").warning(
            "%s has no state of %r: the pipeline starts from its initial state", checkpoint, handle.pipeline
        )


def _name_part(group: int, rank: int, ranks: int) -> str:
    return f"group{group}-rank{rank}-of-{ranks}.pt"


def _list_parts(files: Any, root: str) -> list[tuple[int, int, int]]:
    names = [path.rpartition("/")[2] for path in files.ls(root, detail=False)] if files.exists(root) else []
    return sorted((int(m[1]), int(m[2]), int(m[3])) for name in names if (m := _NAME.fullmatch(name)))


def _choose_parts(found: list[tuple[int, int, int]], slot: Slot) -> list[tuple[int, int, int]]:
    """Select the per-rank state files that this rank loads, possibly after a change of world size.

    These are the files of the saved ranks whose state this rank takes over. Rank 0's file is the fallback.
    """
    for group in (slot.group,) if slot.is_distinct else (slot.group, 0):
        parts = [key for key in found if key[0] == group]
        own = [key for key in parts if key[1] % slot.ranks == slot.rank or key[1] == slot.rank % key[2]]
        if chosen := own or [key for key in parts if key[1] == 0]:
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


def _read_parts(handle: Attachment, folder: str) -> tuple[State, _Report]:
    files, root = fsspec.core.url_to_fs(folder)
    slot, parts = handle.slot, {}
    found = _list_parts(files, root)
    chosen, steps = _choose_parts(found, slot), {}
    unread = list(chosen)
    while unread:
        key = unread.pop(0)
        path = f"{root}/{_name_part(*key)}"
        try:
            with files.open(path, "rb") as file:
                parts[path] = load_restricted(file, lambda: handle.state_dict(gather=False))
        except Exception as error:  # a truncated file can raise almost anything
            cause = str(error).partition("\n")[0].partition(". ")[0] or type(error).__name__
            return {}, _Report(slot.group, {}, f"cannot read {path} ({cause}); resume from an earlier checkpoint")
        steps[path] = read_step(parts[path].get("replicas", parts[path]))
        if key == chosen[0]:
            others = [group for group in _list_needed_twins(handle, parts[path]) if group != key[0]]
            unread += [
                x for group in others for x in _choose_parts(found, slot._replace(group=group, is_distinct=True))
            ]
        elif key not in chosen:
            parts[path] = {"pipeline": parts[path].get("pipeline", {})}
    needed = [(group, rank, ranks) for group, _, ranks in chosen[:1] for rank in range(slot.rank, ranks, slot.ranks)]
    missing = [f"{root}/{_name_part(*key)}" for key in needed if key not in chosen and key[2] > slot.ranks]
    has_others = any(rank for _, rank, _ in chosen)
    report = _Report(slot.group, steps, "", files.exists(f"{root}/.metadata"), next(iter(missing), ""), has_others)
    return merge_parts(parts.values()), report


def _check_reports(handle: Attachment, reports: list[_Report], folder: str | Path) -> None:
    if error := next((report.error for report in reports if report.error), ""):
        raise PipelineError(error)
    first: dict[int, tuple[str, int | None]] = {}
    may_differ = handle.pipeline.works_on == "parameters" and _are_replicas_whole(reports)
    for rank, report in enumerate(reports):
        if not report.steps:
            missing = _name_part(report.group, 0, handle.slot.ranks)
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


def _load_distributed(handle: Attachment, folder: str | Path) -> None:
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
    handle.load_state_dict(state["sync"])
