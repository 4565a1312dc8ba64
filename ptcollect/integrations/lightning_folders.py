"""Keeps the folder ``<checkpoint>.ptcollect``, which holds the ranks' parts, in step with Lightning's checkpoint file.

Each save has a subfolder for its step. The older ones are removed once the file has been replaced.

Lightning uses only rank 0's path, so every rank writes beside that path. A rank on another disk that has passed a
directory of its own also writes a *copy* there, because Ray Train merges those directories into one checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ptcollect.adapters.attachment import Attachment
from ptcollect.integrations.part_files import make_key, open_folder, save_part
from ptcollect.integrations.parts import gather_objects

Copies = dict[str, str | None]
"""For each folder that some rank has copied, the folder of this rank's copy, if it has one."""


def name_folder(checkpoint: Any) -> str:
    """Return the folder that belongs to the file `checkpoint`."""
    return f"{checkpoint}.ptcollect"


def save_with_folder(
    handle: Attachment, trainer: Any, filepath: Any, save_file: Callable[[], None], copies: Copies
) -> None:
    """Write this rank's part, call `save_file`, which writes the checkpoint on rank 0, and update `copies`."""
    strategy, current = trainer.strategy, f"step-{trainer.global_step}"
    first_path, first_part = strategy.broadcast((filepath, make_key(handle.slot).name))
    folder = name_folder(first_path)
    save_part(handle, f"{folder}/{current}")
    strategy.barrier()
    copy = _name_copy(filepath, first_path)
    if copy is not None and _exists(f"{folder}/{current}/{first_part}"):  # this rank shares rank 0's disk
        copy = None
    if copy is not None:
        save_part(handle, f"{copy}/{current}")
    if trainer.world_size > 1 and any(gather_objects(copy)):
        copies[folder] = copy
    save_file()
    strategy.barrier()
    _remove_older_steps(trainer, folder, copy, current)
    remove_leftovers(trainer, copies)


def remove_with_folder(trainer: Any, remove_file: Callable[[Any], None], filepath: Any) -> None:
    """Remove the checkpoint at `filepath`, and then its folder."""
    remove_file(filepath)
    if trainer.local_rank == 0:
        _remove_path(name_folder(filepath))


def remove_leftovers(trainer: Any, copies: Copies) -> None:
    """Remove a folder once the program has deleted both rank 0's and this rank's copy. All ranks must call this."""
    if not copies:
        return
    deleted = [folder for folder in copies if not _exists(folder)] if trainer.is_global_zero else None
    for folder in trainer.strategy.broadcast(deleted):
        copy = copies.pop(folder)
        if copy is not None and not _exists(copy):
            _remove_path(folder)
    trainer.strategy.barrier()  # the next save may use the same path


def _name_copy(filepath: Any, first_path: Any) -> str | None:
    """Return the folder in this rank's own directory; None unless that exists, and differs from rank 0's."""
    if not filepath:  # Lightning ignores the paths of the other ranks
        return None
    directory, first = Path(filepath).parent, Path(first_path)
    if not directory.is_dir() or directory.resolve() == first.parent.resolve():
        return None
    return name_folder(directory / first.name)


def _remove_older_steps(trainer: Any, folder: str, copy: str | None, current: str) -> None:
    older = _list_older_steps(folder, current) if trainer.local_rank == 0 else {}
    older_copies = {} if copy is None else _list_older_steps(copy, current)
    plugin, needed = trainer.strategy.checkpoint_io, []

    def remove_if_replaced() -> None:
        if plugin._error is None:
            for path in older.values():
                _remove_path(path)

    if any(kind.__name__ == "AsyncCheckpointIO" for kind in type(plugin).__mro__):
        if trainer.is_global_zero and getattr(plugin, "_executor", None) is not None:
            plugin._executor.submit(remove_if_replaced)  # its only thread runs this after the write
        # The other nodes cannot see that write, so they remove only what rank 0 has removed.
        needed = trainer.strategy.broadcast(list(older))
    for name, path in [*older.items(), *older_copies.items()]:
        if name not in needed:
            _remove_path(path)


def _list_older_steps(folder: str, current: str) -> dict[str, str]:
    """Return the paths of the entries in `folder` other than `current`, by name."""
    files, root = open_folder(folder)
    names = [path.rstrip("/").rpartition("/")[2] for path in files.ls(root, detail=False)]
    return {name: f"{folder}/{name}" for name in names if name != current}


def _exists(path: str) -> bool:
    files, root = open_folder(path)
    return bool(files.exists(root))


def _remove_path(path: str) -> None:
    files, root = open_folder(path)
    with suppress(OSError):  # on a shared disk, the first ranks of all nodes try
        files.rm(root, recursive=True)
