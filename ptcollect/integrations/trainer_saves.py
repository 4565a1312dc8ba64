"""Follows one call of the Hugging Face Trainer's ``_save_checkpoint``, and adds the handle's state to it.

A subclass may communicate around that method, or choose another folder. So ptcollect acts within the Trainer's own
method, in two of its steps:

1. ``_save_rng_state``, which every rank calls after the weights and the optimizer are written. The rank adds its part,
   and the ranks wait for each other.
2. ``save_to_json``, which completes the checkpoint on the ranks that write weights. The Trainer then uploads it, and
   deletes older ones.

A subclass's own method may call neither before it uploads, so the rank adds its part after ``save_model`` already.
After a scheduled save the ranks wait once more, so that ``on_save`` finds the whole checkpoint on every rank.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

from transformers import Trainer

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.torch_internals.methods import wrap_method
from ptcollect.integrations.part_files import SUBFOLDER, PendingPart, SaveRecord, remove_parts
from ptcollect.integrations.parts import gather_objects
from ptcollect.integrations.resuming import has_state
from ptcollect.integrations.trainer_checkpoints import mark_overwriting, names_run, remove_marker

_RECORD_KEY = "ptcollect's id of the save"  # among the callbacks' states, the only free entries of the Trainer's state


def take_record(state: Any) -> SaveRecord:
    """Remove the record from the Trainer's `state`, and return it."""
    record = SaveRecord(**state.stateful_callbacks.pop(_RECORD_KEY, {}))
    # A run without ptcollect copies the record of the checkpoint from which it has resumed into its later ones.
    return record if record.step == state.global_step else SaveRecord()


class TrainerSave:
    """One save on this rank.

    Args:
        handle: the attached pipeline.
        trainer: the Trainer that saves.
        folder: where the Trainer's own method would save.
        record: identifies the save, which is joint if the Trainer's schedule has made all ranks save.
        is_requested: whether the training loop saves because ``control.should_save`` is set on this rank.
    """

    def __init__(self, handle: Attachment, trainer: Any, folder: Path, record: SaveRecord, is_requested: bool) -> None:
        self._trainer, self._folder, self._record = trainer, folder, record
        # Read once, because a subclass may change the arguments during the save, also on one rank alone.
        args = trainer.args
        self._writes_weights, self._is_model_only = args.should_save, args.save_only_model
        self._deletes_on_each_node = bool(args.save_total_limit and args.save_on_each_node)
        self._is_scheduled, self._is_joint, self._is_requested = record.is_joint, record.is_joint, is_requested
        self._has_state = has_state(handle.pipeline)
        has_part = self._has_state and not self._is_model_only
        self._part = PendingPart(handle, record) if has_part else None
        self._filled_folders: set[Path] = set()
        self._barriers, self._has_last_file = 0, False

    def run(self, save: Callable[[], None]) -> None:
        """Call `save`, the Trainer's method with its arguments."""
        try:
            self._write_files(save)
        except Exception:
            if self._has_last_file:  # a later step, such as an upload, has failed, and the program may continue
                self._end_save()
            raise
        self._end_save()

    def _write_files(self, save: Callable[[], None]) -> None:
        trainer = self._trainer
        if self._is_model_only and not self._writes_weights:  # this rank writes nothing, and may have no disk
            save()
            return
        self._note_record()
        with ExitStack() as undo:
            undo.callback(wrap_method(trainer, "store_flos", self._note_collective))
            undo.callback(wrap_method(trainer, "save_model", self._save_weights))
            undo.callback(wrap_method(trainer, "_save_rng_state", self._save_rank_files))
            undo.callback(wrap_method(trainer.state, "save_to_json", self._save_last_file))
            save()
        self._wait(self._count_barriers())  # a subclass may have left out either step, or caught an error

    def _end_save(self) -> None:
        if self._is_scheduled:
            self._trainer.accelerator.wait_for_everyone()
        # A subclass may have left out all steps on this rank, or have staged the folder without its subfolders.
        if self._part is not None and names_run(self._folder, self._record.run):
            self._add_part(self._folder)
        if self._is_scheduled and self._has_state:
            self._trainer.accelerator.wait_for_everyone()

    def _note_collective(self, store_flos: Any) -> None:
        store_flos()
        if getattr(store_flos, "__func__", None) is not Trainer.store_flos:
            return
        # It has gathered from all ranks, so all of them are saving, but a signal may have met them at different steps.
        is_same_step = self._part is not None and len(set(gather_objects(self._record.step))) == 1
        self._is_joint |= self._is_requested or is_same_step
        self._note_record()

    def _save_weights(self, save_model: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        output_dir = args[0] if args else kwargs.get("output_dir")
        if not output_dir or Path(output_dir) != self._folder or self._has_last_file:
            return save_model(*args, **kwargs)
        with mark_overwriting(self._folder) if self._writes_weights else nullcontext():
            result = save_model(*args, **kwargs)
        self._add_part(self._folder)
        return result

    def _save_rank_files(self, save_rng_state: Callable[..., Any], output_dir: str, *args: Any, **kwargs: Any) -> Any:
        self._add_part(Path(output_dir))
        result = save_rng_state(output_dir, *args, **kwargs)
        barriers = self._count_barriers()
        self._wait(min(barriers, 1) if self._writes_weights else barriers)
        return result

    def _save_last_file(self, save_to_json: Callable[[str], None], json_path: str) -> None:
        folder = Path(json_path).parent
        is_checkpoint = self._writes_weights and folder.name.endswith(self._folder.name)
        if is_checkpoint and self._part is None:
            remove_parts(folder / SUBFOLDER)  # the weights that they belong to have just been replaced
        elif is_checkpoint and not self._filled_folders:
            self._add_part(folder)
        save_to_json(json_path)
        if is_checkpoint:
            self._has_last_file = True
            remove_marker(folder)
        if is_checkpoint and self._barriers:  # without a first barrier, the other ranks are not waiting here
            self._wait(self._count_barriers())

    def _note_record(self) -> None:
        take_record(state := self._trainer.state)
        if self._part is not None:
            state.stateful_callbacks[_RECORD_KEY] = self._record._replace(is_joint=self._is_joint)._asdict()

    def _add_part(self, folder: Path) -> None:
        if self._part is not None and folder not in self._filled_folders:
            self._filled_folders.add(folder)
            self._part.write(folder / SUBFOLDER)

    def _count_barriers(self) -> int:
        """Return how often all ranks wait in this save."""
        if not self._is_joint or self._is_model_only:
            return 0
        return 2 if self._deletes_on_each_node else 1  # every node must also have its last file before any deletes

    def _wait(self, barriers: int) -> None:
        """Wait until this save has passed so many `barriers`."""
        while self._barriers < barriers:
            self._barriers += 1
            self._trainer.accelerator.wait_for_everyone()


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


def save_weights_on_each_node(trainer: Any, hooks: ExitStack) -> None:
    """Make ``save_on_each_node`` apply to the weights, also after training; transformers 5.27 writes them on rank 0."""

    def save(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as undo:
            for module in trainer.model.modules():  # it may be inside a PEFT model
                if hasattr(module, "should_save_on_this_rank"):
                    undo.callback(wrap_method(module, "should_save_on_this_rank", lambda _, is_main: is_main))
            return method(*args, **kwargs)

    if trainer.args.save_on_each_node:
        hooks.callback(wrap_method(trainer, "save_model", save))
