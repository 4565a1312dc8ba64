"""Saves Hugging Face Trainer checkpoints so that training resumes only from those that all ranks completed."""

from __future__ import annotations

import functools
import os
import re
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch.distributed as dist

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.torch_internals.methods import wrap_method
from ptcollect.integrations.parts import SUBFOLDER, save_part


def find_checkpoint(output_dir: str | os.PathLike[str]) -> str | None:
    """Return the newest checkpoint of a Trainer that is complete on the disks of all ranks; call it on all of them.

    Unlike transformers' ``get_last_checkpoint``, it skips a save that was interrupted. With a `SyncCallback`,
    ``trainer.train(resume_from_checkpoint=True)`` uses it.

    Args:
        output_dir: the ``output_dir`` of the ``TrainingArguments``; it need not exist.

    Returns:
        The checkpoint's folder, or None if no complete checkpoint exists.
    """
    folders = [each for each in Path(output_dir).glob("checkpoint-*") if re.fullmatch(r"checkpoint-\d+", each.name)]
    steps = [{int(folder.name.partition("-")[2]) for folder in folders if _is_complete(folder)}]
    if dist.is_initialized():
        steps *= dist.get_world_size()
        dist.all_gather_object(steps, steps[0])
    common = set.intersection(*steps)
    return str(Path(output_dir, f"checkpoint-{max(common)}")) if common else None


def save_checkpoint(
    handle: Attachment, trainer: Any, folder: Path, save: Callable[[], None], *, is_joint: bool
) -> None:
    """Write this rank's ptcollect state into `folder`, and then call `save`, the Trainer's checkpoint method.

    `is_joint` means that all ranks are known to be saving. In that case no rank uploads the folder or deletes an older
    checkpoint until all ranks have finished writing.
    """
    # The Trainer uploads nothing that begins with an underscore.
    marker = folder.with_name(f"_{folder.name}.incomplete-{trainer.args.process_index}")
    marker.parent.mkdir(parents=True, exist_ok=True)
    marker.touch()
    if trainer.args.save_only_model:
        shutil.rmtree(folder / SUBFOLDER, ignore_errors=True)  # an earlier run's parts would replace these weights
    else:
        save_part(handle, folder / SUBFOLDER)

    @functools.cache
    def complete() -> None:
        wait = trainer.accelerator.wait_for_everyone if is_joint else lambda: None
        wait()
        for each in _list_markers(folder) if is_joint else [marker]:  # also those of ranks that no longer exist
            each.unlink(missing_ok=True)
        wait()

    def write_last_file(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        method(*args, **kwargs)
        complete()

    with ExitStack() as undo:
        undo.callback(wrap_method(trainer.state, "save_to_json", write_last_file))
        save()
    complete()  # on the ranks that do not write that file


def tolerate_shared_sentinel(save: Callable[[], None]) -> None:
    """Call the Trainer's preemption `save`, ignoring the error if another rank removed the sentinel file first.

    On a shared disk all ranks use one such file. Removing it is the method's last action, so the checkpoint is whole.
    """
    try:
        save()
    except FileNotFoundError as error:
        path = Path(str(error.filename))
        if path.name != "checkpoint-is-incomplete.txt" or not path.parent.is_dir():
            raise


def save_weights_on_each_node(trainer: Any) -> None:
    """Make ``save_on_each_node`` apply to the weights, also after training; transformers 5.27 writes them on rank 0."""

    def save(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with ExitStack() as undo:
            for module in trainer.model.modules():  # it may be inside a PEFT model
                if hasattr(module, "should_save_on_this_rank"):
                    undo.callback(wrap_method(module, "should_save_on_this_rank", lambda _, is_main: is_main))
            method(*args, **kwargs)

    if trainer.args.save_on_each_node and "_save" not in vars(trainer):
        wrap_method(trainer, "_save", save)


def _list_markers(folder: Path) -> list[Path]:
    return list(folder.parent.glob(f"_{folder.name}.incomplete-*"))


def _is_complete(folder: Path) -> bool:
    return (folder / "trainer_state.json").exists() and not _list_markers(folder)
