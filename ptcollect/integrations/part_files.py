"""Names, writes and removes the files that hold a handle's state in a checkpoint. Each rank writes one, its *part*.

A part names its save, and so does a file that the framework replaces in every save. A run without ptcollect leaves the
parts behind, but not that `SaveRecord`, so they are never taken for its state.
"""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
import optree
import torch

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError
from ptcollect.foundation.state.layout import State

SUBFOLDER = "ptcollect"
"""Where the state is, inside a framework's checkpoint folder."""
SAVE_KEY = "save"
"""The entry of a part with the run and the step of its `SaveRecord`."""

_NAME = re.compile(r"group(\d+)-rank(\d+)-of-(\d+)\.pt")


class SaveRecord(NamedTuple):
    """Identifies a save that has state. The defaults stand for any other, whose parts, if any, are before format 6."""

    run: str = ""
    """A random text that all ranks of the saving process share."""
    step: int = 0
    is_joint: bool = False
    """Whether all ranks have saved."""


class PartKey(NamedTuple):
    """The rank that has written a part: its group, its rank in that group, and the size of that group."""

    group: int
    rank: int
    ranks: int

    @property
    def name(self) -> str:
        """The name of the file."""
        return f"group{self.group}-rank{self.rank}-of-{self.ranks}.pt"


class PendingPart:
    """This rank's state of `handle` as it is now, for the save of `record`."""

    def __init__(self, handle: Attachment, record: SaveRecord) -> None:
        self._slot = handle.slot
        self._state = handle.state_dict(gather=False) | {SAVE_KEY: (record.run, record.step)}
        # On the CPU it shares memory with the model, into which the user may swap other weights for the save.
        if "replicas" in self._state and any(param.is_cpu for param in handle._claim.parameters.values()):
            self._state["replicas"] = optree.tree_map(_copy_plain_tensor, self._state["replicas"])

    def write(self, folder: str | Path) -> None:
        """Write the part into `folder`, and remove the parts of other world sizes."""
        (files, root), slot = open_folder(folder), self._slot
        path = f"{root}/{PartKey(slot.group, slot.rank, slot.ranks).name}"
        try:
            files.makedirs(root, exist_ok=True)
            _write_whole_file(files, path, self._state)
        except (OSError, RuntimeError) as error:
            raise PipelineError(f"cannot write {path} ({error}); check that every rank can write there") from error
        for key in list_parts(files, root):
            if key.ranks != slot.ranks or key.group >= slot.groups:
                remove_file(files, f"{root}/{key.name}")


def open_folder(folder: str | Path) -> tuple[Any, str]:
    """Return the file system of `folder`, and its path there. A string may be a URL, but a `Path` is always local."""
    if isinstance(folder, Path):  # fsspec would take "::" for a chain of file systems
        return fsspec.filesystem("file"), folder.absolute().as_posix()
    # The cached instance of an object store may be in a transaction of Lightning's background upload.
    files, root = fsspec.core.url_to_fs(folder, skip_instance_cache=True)
    return files, root


def list_parts(files: Any, root: str) -> list[PartKey]:
    """Return the keys of the parts in the folder `root`, which need not exist."""
    paths = files.ls(root, detail=False) if files.exists(root) else []
    matches = [_NAME.fullmatch(path.rpartition("/")[2]) for path in paths]
    return sorted(PartKey(*map(int, match.groups())) for match in matches if match)


def _write_whole_file(files: Any, path: str, state: State) -> None:
    draft = f"{path}.new" if files.exists(path) else path  # some mounts can only create files
    with files.open(draft, "wb") as file:
        torch.save(state, file)
    if draft == path:
        return
    if "file" in files.protocol:
        with suppress(OSError):  # some mounts cannot rename
            Path(draft).replace(path)
            return
    files.cp_file(draft, path)  # `mv` would take "[a]" for a pattern
    remove_file(files, draft)


def remove_file(files: Any, path: str) -> None:
    """Remove a file or an empty folder, unless another rank has done that, or the disk does not allow it."""
    with suppress(OSError):
        (files.rmdir if files.isdir(path) else files.rm_file)(path)


def remove_folder(files: Any, root: str) -> None:
    """Remove the folder `root` with its content; see `remove_file`."""
    for path in sorted(files.find(root, withdirs=True), reverse=True):
        remove_file(files, path)


def remove_parts(folder: Path) -> None:
    """Remove the parts that an earlier run has left in `folder`, and then the folder if it holds nothing else."""
    files, root = open_folder(folder)
    for path in (*folder.glob("group*-rank*-of-*.pt*"), root):
        remove_file(files, str(path))


def _copy_plain_tensor(value: Any) -> Any:
    return value.clone() if type(value) is torch.Tensor else value  # quantized optimizer state may lack `clone`
