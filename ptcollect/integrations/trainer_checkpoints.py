"""Finds the Hugging Face Trainer's checkpoints that all ranks have completed.

During a save, each rank that writes keeps a *marker* beside the checkpoint's folder. A marker can outlive its save, as
in a mirror that deletes nothing, so it only says which files to look at.
"""

from __future__ import annotations

import json
import logging
import os
import re
import zipfile
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError, safe_open

from ptcollect.integrations.parts import gather_objects

_STATE_FILE = "trainer_state.json"


def find_checkpoint(output_dir: str | os.PathLike[str]) -> str | None:
    """Return the newest checkpoint of a Trainer that is complete on the disks of all ranks; call it on all of them.

    Unlike transformers' ``get_last_checkpoint``, it skips a save that was interrupted, and logs that. With a
    `SyncCallback`, ``trainer.train(resume_from_checkpoint=True)`` uses it.

    Args:
        output_dir: the ``output_dir`` of the ``TrainingArguments``; it need not exist.

    Returns:
        The checkpoint's folder, or None if no complete checkpoint exists.
    """
    gather_objects(None)  # another rank may still be saving
    folders = [each for each in Path(output_dir).glob("checkpoint-*") if re.fullmatch(r"checkpoint-\d+", each.name)]
    flaws = {int(folder.name.partition("-")[2]): _find_flaw(folder) for folder in folders}
    common = set.intersection(*gather_objects({step for step, flaw in flaws.items() if not flaw}))
    newest = max(common, default=-1)
    for step in sorted(step for step in flaws if step > newest):
        reason = flaws[step] or "it is not complete on the disk of another rank"
        logging.getLogger("ptcollect").warning("skipping %s: %s", Path(output_dir, f"checkpoint-{step}"), reason)
    return str(Path(output_dir, f"checkpoint-{newest}")) if common else None


def place_marker(folder: Path, rank: int) -> None:
    """Record that `rank` begins to save into `folder`."""
    marker = _name_marker(folder, rank)
    marker.parent.mkdir(parents=True, exist_ok=True)
    if marker.exists() and _was_interrupted(folder, marker):  # its time says which files that save has damaged
        return
    marker.touch()
    with suppress(OSError):  # another rank may be renaming a file, or the disk may not store times
        if (newest := _find_newest_time(folder)) >= marker.stat().st_mtime_ns:  # clocks of file systems are coarse
            os.utime(marker, ns=(newest + 1, newest + 1))


def list_all_markers(output_dir: str | Path) -> frozenset[Path]:
    """Return the markers of all checkpoints in `output_dir`."""
    return frozenset(_list_markers(Path(output_dir, "checkpoint-*")))


def remove_markers(folder: Path, rank: int, leftovers: Collection[Path]) -> None:
    """Remove the marker of `rank` for `folder`, and any other that is among the `leftovers` of earlier runs."""
    for marker in _list_markers(folder):
        if _read_rank(marker) == rank or marker in leftovers:
            marker.unlink(missing_ok=True)


def _name_marker(folder: Path, rank: int | str) -> Path:
    return folder.with_name(f"_{folder.name}.incomplete-{rank}")  # the Trainer uploads nothing with this prefix


def _list_markers(folder: Path) -> list[Path]:
    markers = folder.parent.glob(_name_marker(folder, "*").name)
    return sorted(marker for marker in markers if marker.name.rpartition("-")[2].isdigit())


def _read_rank(marker: Path) -> int:
    return int(marker.name.rpartition("-")[2])


def _find_flaw(folder: Path) -> str:
    """Return why the checkpoint in `folder` is not complete on this disk; empty if it is."""
    if not (folder / _STATE_FILE).exists():
        return f"it has no {_STATE_FILE}"
    for marker in _list_markers(folder):
        if _was_interrupted(folder, marker):
            return f"its save was interrupted. If you know that it is whole, delete {marker}"
    return ""


def _was_interrupted(folder: Path, marker: Path) -> bool:
    """Return whether the rank of `marker` has left `folder` without its last files, or mixed with an older save."""
    last_files, rank = [folder / _STATE_FILE], _read_rank(marker)
    # Rank 0 writes the state file after its random state, and ``save_only_model`` writes no random state.
    if rank > 0 and any(folder.glob("rng_state*")):
        last_files.append(folder / f"rng_state_{rank}.pth")
    try:
        start = marker.stat().st_mtime_ns
        has_begun = _find_newest_time(folder) >= start
        has_ended = all(path.stat().st_mtime_ns >= start for path in last_files)
    except FileNotFoundError:
        return True
    archives = [path for pattern in ("*.pt", "*.pth", "*.safetensors") for path in folder.glob(pattern)]
    are_whole = all(map(_is_whole, [*last_files, *archives]))  # a copy may have lost the times
    return not are_whole or (has_begun and not has_ended)


def _find_newest_time(folder: Path) -> int:
    return max((path.stat().st_mtime_ns for path in folder.rglob("*") if path.is_file()), default=0)


def _is_whole(file: Path) -> bool:
    try:
        if file.suffix == ".json":
            json.loads(file.read_bytes())
        elif file.suffix == ".safetensors":
            safe_open(file, "pt")  # it compares the header with the size
        else:
            return zipfile.is_zipfile(file)  # torch.save writes the index of its archive last
    except (OSError, SafetensorError, ValueError):
        return False
    return True
