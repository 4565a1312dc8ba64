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

from collections.abc import Callable, Collection
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from transformers import Trainer

from ptcollect.adapters.attachment import Attachment
from ptcollect.foundation.torch_internals.methods import wrap_method
from ptcollect.integrations.part_files import SUBFOLDER, commit_draft, remove_parts, save_part, write_draft
from ptcollect.integrations.resuming import has_state
from ptcollect.integrations.trainer_checkpoints import place_marker, remove_markers


class TrainerSave:
    """One save on this rank.

    Args:
        handle: the attached pipeline.
        trainer: the Trainer that saves.
        folder: where the Trainer's own method would save.
        old_markers: those that earlier runs have left, perhaps under another rank or world size.
        is_scheduled: whether the Trainer's schedule has made all ranks save.
        is_requested: whether the training loop saves because ``control.should_save`` is set on this rank.
    """

    def __init__(
        self,
        handle: Attachment,
        trainer: Any,
        folder: Path,
        old_markers: Collection[Path],
        *,
        is_scheduled: bool,
        is_requested: bool,
    ) -> None:
        self._handle, self._trainer, self._folder = handle, trainer, folder
        # Read once, because a subclass may change the arguments during the save, also on one rank alone.
        args = trainer.args
        self._rank, self._writes_weights = args.process_index, args.should_save
        self._is_model_only = args.save_only_model
        self._deletes_on_each_node = bool(args.save_total_limit and args.save_on_each_node)
        self._old_markers = old_markers if self._writes_weights else ()
        self._is_scheduled, self._is_joint, self._is_requested = is_scheduled, is_scheduled, is_requested
        self._has_part = has_state(handle.pipeline) and not self._is_model_only
        self._draft: str | None = None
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
        place_marker(self._folder, self._rank)
        if self._has_part:  # now, because a subclass may swap other weights in
            self._draft = write_draft(self._handle, self._folder.parent, f"_{SUBFOLDER}-")
        with ExitStack() as undo:
            undo.callback(wrap_method(trainer, "store_flos", self._note_collective))
            undo.callback(wrap_method(trainer, "save_model", self._save_weights))
            undo.callback(wrap_method(trainer, "_save_rng_state", self._save_rank_files))
            undo.callback(wrap_method(trainer.state, "save_to_json", self._save_last_file))
            save()
        # A subclass may have left out either step, or caught an error.
        if not self._filled_folders:
            self._add_part(self._folder)
        self._remove_markers()
        self._wait(self._count_barriers())

    def _end_save(self) -> None:
        if not self._is_scheduled:
            return
        self._trainer.accelerator.wait_for_everyone()
        if has_state(self._handle.pipeline):  # `_has_part` may differ by rank
            if self._folder.is_dir():  # a subclass that has staged it may have copied only the Trainer's files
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
            self._add_part(self._folder)
        return result

    def _save_rank_files(self, save_rng_state: Callable[..., Any], output_dir: str, *args: Any, **kwargs: Any) -> Any:
        self._add_part(Path(output_dir))
        result = save_rng_state(output_dir, *args, **kwargs)
        if self._writes_weights:
            self._wait(min(self._count_barriers(), 1))
        else:
            self._remove_markers()
            self._wait(self._count_barriers())
        return result

    def _save_last_file(self, save_to_json: Callable[[str], None], json_path: str) -> None:
        folder = Path(json_path).parent
        is_checkpoint = self._writes_weights and folder.name.endswith(self._folder.name)
        if is_checkpoint and not self._has_part:
            remove_parts(folder / SUBFOLDER)  # the weights that they belong to have just been replaced
        elif is_checkpoint and not self._filled_folders:
            self._add_part(folder)
        save_to_json(json_path)
        if is_checkpoint:
            self._has_last_file = True
            self._remove_markers()
        if is_checkpoint and self._barriers:  # without a first barrier, the other ranks are not waiting here
            self._wait(self._count_barriers())

    def _add_part(self, folder: Path) -> None:
        if not self._has_part or folder in self._filled_folders:
            return
        self._filled_folders.add(folder)
        draft, self._draft = self._draft, None
        if draft is None or not Path(draft).exists():  # a second folder, or a signal handler's save has taken it
            save_part(self._handle, folder / SUBFOLDER)
        else:
            commit_draft(draft, self._handle.slot, folder / SUBFOLDER)

    def _remove_markers(self) -> None:
        remove_markers(self._folder, self._rank, self._old_markers)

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
