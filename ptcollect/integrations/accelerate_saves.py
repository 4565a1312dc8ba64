"""Adds the handles' parts to a save of accelerate, and their records to its files.

accelerate has no entry for other libraries that it would replace in every save. Each rank's file of random states is
a zip archive, whose comment torch does not read, so the records go there.
"""

from __future__ import annotations

import io
import json
import sys
import zipfile
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import torch.distributed as dist

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.files import write_file
from ptcollect.foundation.torch_internals.groups import get_store
from ptcollect.foundation.torch_internals.methods import Patch
from ptcollect.integrations.part_files import PendingPart, SaveRecord, open_folder, remove_file, remove_parts

Records = dict[str, SaveRecord]
"""By the name of the handle's folder."""


_SAVE = "save_accelerator_state"
_runs: Counter[object] = Counter()  # by the ranks of a handle


def name_run(handle: Attachment) -> str:
    """Return a new id that all ranks of `handle` get. It waits for none, as other ranks may not attach at all."""
    if not dist.is_initialized():
        return uuid4().hex
    _runs[handle._claim.ranks] += 1
    job = get_store(dist.group.WORLD).compare_set("ptcollect/job", "", uuid4().hex)
    return f"{_runs[handle._claim.ranks]}-{job.decode()}"


class AcceleratorSaves:
    """Collects the parts in the hooks of an Accelerator's ``save_state``, and writes them once no hook has raised."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator
        self._actions: list[Callable[[], None]] = []
        self._records: Records = {}
        # Unlike a wrapper of `save_state`, this has returned when a subclass uploads the folder.
        modules = [sys.modules.get(kind.__module__) for kind in type(accelerator).__mro__ if "save_state" in vars(kind)]
        caller = next(module for module in modules if hasattr(module, _SAVE))
        self._patch = Patch(caller, _SAVE, lambda save: partial(self._save, save))

    def add_handle(self, handle: Attachment, folder: Path, run: str) -> None:
        """Let the running save write the present state of `handle`; without a `run`, remove that of an older save."""
        if run:
            self._records[folder.name] = SaveRecord(run, handle._steps)
            self._actions.append(partial(PendingPart(handle, self._records[folder.name]).write, folder))
        else:
            self._actions.append(partial(remove_parts, folder))
        self._patch.install()

    def clear(self) -> None:
        """Forget what has been added, as by a save that has failed in a later hook."""
        self._actions, self._records = [], {}
        self._patch.restore()

    def _save(self, save: Callable[..., Any], folder: str, *args: Any, **kwargs: Any) -> Any:
        *states, loaders, rank = args[:5]
        if loaders is not self._accelerator._dataloaders:  # the function serves all Accelerators
            return save(folder, *args, **kwargs)
        actions, records = self._actions, self._records
        self.clear()
        # An interrupted overwrite must not look whole: the first rank's part contradicts the old record while the
        # weights are replaced, and any other rank's old part contradicts the first's until its own files are written.
        for action in actions if rank == 0 else ():
            action()
        # Under another name at first, because a file without its records would be that of a save without state.
        name = f"{rank}.draft" if records else rank
        result = save(folder, *states, loaders, name, *args[5:], **kwargs)
        if records:
            # accelerate replaces these after this call. Until then, the old ones would load beside the new weights.
            for index in range(len(self._accelerator._custom_objects) if rank == 0 else 0):
                remove_file(*open_folder(Path(folder, f"custom_checkpoint_{index}.pkl")))
            _add_records(_name_file(folder, name), _name_file(folder, rank), records)
        for action in actions if rank > 0 else ():
            action()
        return result


def read_records(folder: str) -> Records | None:
    """Return the records of the checkpoint in `folder`; None if this disk lacks the first rank's random states."""
    if not _name_file(folder, 0).exists():
        return None
    first, second = (_read_comment(_name_file(folder, rank)) for rank in (0, 1))
    # `save_state` waits for no other rank, so only the second rank's file shows that the first has not saved alone.
    return {name: x._replace(is_joint=second.get(name, SaveRecord()).run == x.run) for name, x in first.items()}


def _name_file(folder: str, rank: int | str) -> Path:
    return Path(folder, f"random_states_{rank}.pkl")


def _add_records(draft: Path, path: Path, records: Records) -> None:
    content = io.BytesIO(draft.read_bytes())
    with zipfile.ZipFile(content, "a") as archive:
        archive.comment = json.dumps({name: record._asdict() for name, record in records.items()}).encode()
    remove_file(*open_folder(draft))
    write_file(path, content.getvalue())


def _read_comment(path: Path) -> Records:
    if not zipfile.is_zipfile(path):  # accelerate also loads a checkpoint without this file
        return {}
    with zipfile.ZipFile(path) as archive:
        return {name: SaveRecord(**record) for name, record in json.loads(archive.comment or "{}").items()}
