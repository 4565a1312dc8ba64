"""Keeps the folder ``<checkpoint>.ptcollect``, which holds the ranks' parts, in step with Lightning's checkpoint file.

Each save has a subfolder for its step. The older ones are removed once the file has been replaced.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError
from ptcollect.foundation.state.layout import State
from ptcollect.integrations.part_files import SAVE_KEY, SaveRecord, open_folder, remove_folder
from ptcollect.integrations.parts import load_parts, save_part

_FOLDER_KEY = "folder"


def load_from_folder(handle: Attachment, trainer: Any, entry: State, load: Callable[[State], None]) -> None:
    """Load the parts of the checkpoint that `trainer` resumes from, which has this `entry` for the callback."""
    path, step = str(trainer.ckpt_path), f"step-{trainer.global_step}"
    path = os.path.realpath(path) if Path(path).is_symlink() else path
    record = SaveRecord(**entry.get(SAVE_KEY, {}))
    if record.run:  # the file may have been renamed with its folder, or copied without it
        saved = f"{path.removesuffix(Path(path).name)}{entry.get(_FOLDER_KEY)}"
        candidates = [f"{folder}/{step}" for folder in (_name_folder(path), saved)]
    else:  # format 2 had no folders for steps
        candidates = [f"{path}.ptcollect/{step}", f"{path}.ptcollect"]
    if not any(load_parts(handle, folder, record, load) for folder in candidates):
        raise PipelineError(
            f"cannot find the state of {handle!r} in {candidates[0]}; copy that folder together with the checkpoint"
        )


def save_with_folder(
    handle: Attachment, trainer: Any, filepath: Any, save_file: Callable[[], None], entry: State
) -> None:
    """Write this rank's part, and then call `save_file`, which writes the checkpoint at `filepath` on rank 0.

    `entry` is the callback's state in that checkpoint, with the save's record. This adds the name of the folder.
    """
    strategy, current = trainer.strategy, f"step-{trainer.global_step}"
    folder = _choose_folder(trainer, filepath)
    entry[_FOLDER_KEY] = Path(folder).name
    save_part(handle, f"{folder}/{current}", SaveRecord(**entry.get(SAVE_KEY, {})))
    strategy.barrier()
    save_file()
    strategy.barrier()
    files, root = open_folder(folder)
    older = [name for name in _list_names(files, root) if name != current] if trainer.local_rank == 0 else []
    plugin = strategy.checkpoint_io
    if not any(kind.__name__ == "AsyncCheckpointIO" for kind in type(plugin).__mro__):
        _remove_entries(files, root, older)
        return

    def remove_if_replaced() -> None:
        if plugin._error is None:
            _remove_entries(files, root, older)

    if trainer.is_global_zero and getattr(plugin, "_executor", None) is not None:
        plugin._executor.submit(remove_if_replaced)  # its only thread runs this after the write
    # The other nodes cannot see that write, so they remove only what rank 0 has removed.
    needed = strategy.broadcast(older)
    _remove_entries(files, root, [name for name in older if name not in needed])


def remove_with_folder(trainer: Any, remove_file: Callable[[Any], None], filepath: Any) -> None:
    """Remove the checkpoint at `filepath`, and then its folder."""
    remove_file(filepath)
    if trainer.local_rank == 0:
        remove_folder(*open_folder(_name_folder(filepath)))


def _choose_folder(trainer: Any, filepath: Any) -> str:
    """Return the folder beside rank 0's path, which is the only one that Lightning uses. All ranks must call this.

    Ray Train's callback merges the directories of all ranks, so a rank on another disk uses its own directory.
    """
    is_reported, marker = _is_reported_to_ray(trainer, filepath), None
    if is_reported and trainer.is_global_zero:
        marker = Path(f"{filepath}.{uuid4().hex}")  # unique, because a killed run may have left its directories
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.touch()
    path, marker = trainer.strategy.broadcast((filepath, marker))
    if marker is None:
        return _name_folder(path)
    if is_reported and not marker.exists():
        path = Path(filepath).with_name(Path(path).name)
    trainer.strategy.barrier()
    if trainer.is_global_zero:
        marker.unlink()
    return _name_folder(path)


def _name_folder(checkpoint: Any) -> str:
    """Return the folder that belongs to the file `checkpoint`."""
    name = Path(checkpoint).name
    # After a requeue, Lightning takes every name with "hpc_ckpt_" for a checkpoint.
    return f"{str(checkpoint).removesuffix(name)}{name.replace('hpc_ckpt_', 'hpc-ckpt-')}.ptcollect"


def _is_reported_to_ray(trainer: Any, filepath: Any) -> bool:
    """Return whether `filepath` is in the temporary directory of a ``RayTrainReportCallback``."""
    for callback in trainer.callbacks:
        if any(kind.__module__.startswith("ray.train.") for kind in type(callback).__mro__):
            prefix = getattr(callback, "tmpdir_prefix", None)
            if prefix and str(filepath).startswith(f"{prefix}/"):
                return True
    return False


def _list_names(files: Any, root: str) -> list[str]:
    return [path.rstrip("/").rpartition("/")[2] for path in files.ls(root, detail=False)]


def _remove_entries(files: Any, root: str, names: list[str]) -> None:
    for name in names:
        remove_folder(files, f"{root}/{name}")
