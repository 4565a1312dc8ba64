"""Names, writes and removes the files that hold a handle's state in a checkpoint. Each rank writes one, its *part*."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
import torch

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError
from ptcollect.foundation.state.slots import Slot

SUBFOLDER = "ptcollect"
"""Where the state is, inside a framework's checkpoint folder."""
DRAFT_SUFFIX = ".new"

_NAME = re.compile(r"group(\d+)-rank(\d+)-of-(\d+)\.pt")


class PartKey(NamedTuple):
    """The rank that has written a part: its group, its rank in that group, and the size of that group."""

    group: int
    rank: int
    ranks: int

    @property
    def name(self) -> str:
        """The name of the file."""
        return f"group{self.group}-rank{self.rank}-of-{self.ranks}.pt"


def make_key(slot: Slot) -> PartKey:
    """Return the key of the part that the rank of `slot` writes."""
    return PartKey(slot.group, slot.rank, slot.ranks)


def open_folder(folder: str | Path) -> tuple[Any, str]:
    """Return the file system of `folder`, and its path there. A string may be a URL, but a `Path` is always local."""
    if isinstance(folder, Path):  # fsspec would take "::" for a chain of file systems
        return fsspec.filesystem("file"), folder.absolute().as_posix()
    files, root = fsspec.core.url_to_fs(folder)
    return files, root


def list_parts(files: Any, root: str) -> list[PartKey]:
    """Return the keys of the parts in the folder `root`, which need not exist."""
    paths = files.ls(root, detail=False) if files.exists(root) else []
    matches = [_NAME.fullmatch(path.rpartition("/")[2]) for path in paths]
    return sorted(PartKey(*map(int, match.groups())) for match in matches if match)


def write_draft(handle: Attachment, folder: str | Path, prefix: str = "") -> str | None:
    """Write this rank's state to a temporary file in `folder`, and return its path; None if there is no state."""
    if not (state := handle.state_dict(gather=False)):
        return None
    files, root = open_folder(folder)
    path = f"{root}/{prefix}{make_key(handle.slot).name}"
    try:
        files.makedirs(root, exist_ok=True)
        with files.open(path + DRAFT_SUFFIX, "wb") as file:
            torch.save(state, file)
    except (OSError, RuntimeError) as error:
        raise _explain_failed_write(path, error) from error
    return path + DRAFT_SUFFIX


def commit_draft(draft: str, slot: Slot, folder: str | Path) -> None:
    """Make the file from `write_draft` the part of `slot` in `folder`, and remove the parts of other world sizes."""
    files, root = open_folder(folder)
    path = f"{root}/{make_key(slot).name}"
    try:
        files.makedirs(root, exist_ok=True)
        files.mv(draft, path)
    except (OSError, RuntimeError) as error:
        raise _explain_failed_write(path, error) from error
    for key in list_parts(files, root):
        if key.ranks != slot.ranks or key.group >= slot.groups:
            with suppress(FileNotFoundError):
                files.rm(f"{root}/{key.name}")


def save_part(handle: Attachment, folder: str | Path) -> None:
    """Atomically write this rank's part into `folder`."""
    if draft := write_draft(handle, folder):
        commit_draft(draft, handle.slot, folder)


def remove_parts(folder: Path) -> None:
    """Remove the parts that an earlier run has left in `folder`, and then the folder if it holds nothing else."""
    for path in folder.glob("group*-rank*-of-*.pt*"):
        path.unlink(missing_ok=True)
    with suppress(OSError):
        folder.rmdir()


def _explain_failed_write(path: str, error: Exception) -> PipelineError:
    return PipelineError(f"cannot write {path} ({error}); check that every rank can write there")
