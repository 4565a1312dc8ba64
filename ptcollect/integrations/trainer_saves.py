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
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from transformers import Trainer

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.torch_internals.methods import wrap_method
from ptcollect.integrations.part_files import SUBFOLDER, PendingPart, SaveRecord, remove_parts
from ptcollect.integrations.parts import gather_objects
from ptcollect.integrations.resuming import has_state
from ptcollect.integrations.trainer_checkpoints import names_run, place_marker, remove_marker

# The record is in this entry of the Trainer's state, which every save rebuilds. A run without ptcollect would copy any
# other entry into its own checkpoints.
_CONTROL = "TrainerControl"


def read_record(state: Any) -> SaveRecord:
    """Return the record of the checkpoint from which the Trainer has loaded its `state`."""
    record = SaveRecord(**state.stateful_callbacks.get(_CONTROL, {}).get(SUBFOLDER, {}))
    return record if record.step == state.global_step else SaveRecord()  # a subclass may not rebuild the entry


def note_record(state: Any, record: SaveRecord | None) -> None:
    """Put `record` into the Trainer's `state`, or remove the one that is there."""
    if record is None:
        state.stateful_callbacks.get(_CONTROL, {}).pop(SUBFOLDER, None)
    else:
        state.stateful_callbacks.setdefault(_CONTROL, {})[SUBFOLDER] = record._asdict()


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
        # A subclass may have left out these steps, or caught an error.
        if self._part is not None and not self._filled_folders and names_run(self._folder, self._record.run):
            self._add_part(self._folder)
        self._wait(self._count_barriers())

    def _end_save(self) -> None:
        if not self._is_scheduled:
            return
        self._trainer.accelerator.wait_for_everyone()
        if self._has_state:
            if self._filled_folders and self._folder.is_dir():  # a subclass may have staged it without subfolders
                self._add_part(self._folder)
            self._trainer.accelerator.wait_for_everyone()

    def _note_collective(self, store_flos: Any) -> None:
        store_flos()
        if self._is_requested and getattr(store_flos, "__func__", None) is Trainer.store_flos:
            self._is_joint = True  # it has gathered from all ranks, so all of them are saving

    def _save_weights(self, save_model: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = save_model(*args, **kwargs)
        output_dir = args[0] if args else kwargs.get("output_dir")
        if output_dir and Path(output_dir) == self._folder:
            if self._writes_weights:
                place_marker(self._folder)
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
        self._note_record()
        save_to_json(json_path)
        if is_checkpoint:
            self._has_last_file = True
            remove_marker(folder)
        if is_checkpoint and self._barriers:  # without a first barrier, the other ranks are not waiting here
            self._wait(self._count_barriers())

    def _note_record(self) -> None:
        record = None if self._part is None else self._record._replace(is_joint=self._is_joint)
        note_record(self._trainer.state, record)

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
            if self._barriers == 1 and self._has_state:
                self._add_skipped_parts()

    def _add_skipped_parts(self) -> None:
        """Add the parts of the ranks on which a subclass has left out the save, unless it has done so on all."""
        have_parts = gather_objects(bool(self._filled_folders))
        if all(have_parts) or not any(have_parts):
            return
        if not self._filled_folders:
            self._add_part(self._folder)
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
