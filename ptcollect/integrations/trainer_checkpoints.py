"""Finds the Hugging Face Trainer's checkpoints that all ranks have completed.

The Trainer's state file is written last. A save that overwrites a checkpoint finds the older one, so it leaves a
*marker* with that file's digest. The marker says nothing once the file has changed, so it need not be deleted.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from safetensors import SafetensorError, safe_open

from ptcollect.integrations.parts import gather_objects

_STATE_FILE, _MARKER = "trainer_state.json", "_overwritten"
_ARCHIVES = ("*.safetensors", "optimizer.pt", "rng_state*.pth", "ptcollect/*.pt")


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


def names_run(folder: Path, run: str) -> bool:
    """Return whether the state file in `folder` has been written by `run`."""
    return (folder / _STATE_FILE).exists() and run.encode() in (folder / _STATE_FILE).read_bytes()


@contextmanager
def mark_overwriting(folder: Path) -> Iterator[None]:
    """Record that the block replaces the weights in `folder`, so that a state file there is outdated."""
    is_intact = not _find_flaw(folder)
    if (folder / _STATE_FILE).exists():
        (folder / _MARKER).write_text(_digest_file(folder / _STATE_FILE))
    try:
        yield
    except Exception:  # such as a lost device, before any file is written; a truncated one is noticed without a marker
        if is_intact:
            remove_marker(folder)
        raise


def remove_marker(folder: Path) -> None:
    """Undo `mark_overwriting`, if the disk allows that."""
    with suppress(OSError):
        (folder / _MARKER).unlink()


def _find_flaw(folder: Path) -> str:
    """Return why the checkpoint in `folder` is not complete on this disk; empty if it is."""
    state_file, marker = folder / _STATE_FILE, folder / _MARKER
    if not state_file.exists():
        return f"it has no {_STATE_FILE}"
    for file in (state_file, *(path for pattern in _ARCHIVES for path in folder.glob(pattern))):
        if not _is_whole(file):
            return f"its save was interrupted in {file.name}"
    if marker.exists() and marker.read_text() == _digest_file(state_file):
        return f"its save was interrupted. If you know that it is whole, delete {marker}"
    return ""


def _digest_file(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def _is_whole(file: Path) -> bool:
    try:
        if file.suffix == ".json":
            json.loads(file.read_bytes())
        elif file.suffix == ".safetensors":
            safe_open(file, "pt")  # it compares the header with the size
        else:
            with file.open("rb") as content:  # torch.save writes the index of its archive last
                is_archive = b"PK".startswith(content.read(2))
                return zipfile.is_zipfile(content) or not is_archive
    except (OSError, SafetensorError, ValueError):
        return False
    return True
