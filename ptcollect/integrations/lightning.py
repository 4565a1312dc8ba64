"""A pipeline in Lightning: ``Trainer(callbacks=[SyncCallback(pipeline)])``."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Callback

from ptcollect.adapters.attach import ALONE, read_pipeline
from ptcollect.adapters.attachment import Attachment
from ptcollect.adapters.model.fsdp_modules import fsdp_modules
from ptcollect.errors import PipelineError
from ptcollect.integrations.binding import (
    bind,
    check_options,
    load_folder,
    read_metrics,
    report_fresh_state,
    save_folder,
)
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.pipeline import Pipeline

__all__ = ["SyncCallback"]

_GATHER_LIMIT = 1 << 28  # bytes of trained parameters, summed over the ranks
_IN_FOLDER = "in_folder"


class SyncCallback(Callback):
    """Synchronize the LightningModule with a pipeline, as `attach` does.

    The callback finds the GradScaler, logs ``ptcollect/*``, and saves its state with each checkpoint. When training
    ends, all ranks have the same model.

    Args:
        pipeline: a pipeline, or its text for `parse`.
        gather: True puts the state of all ranks into the checkpoint file. False has every rank write its part to the
            folder ``<checkpoint>.ptcollect``. None gathers if the trained parameters of all ranks together take at most
            256 MiB. A sharded model always uses the folder.
        **options: the keyword arguments of `attach`.
    """

    def __init__(self, pipeline: Pipeline | str, *, gather: bool | None = None, **options: Any) -> None:
        self.pipeline = read_pipeline("SyncCallback", pipeline)
        self.handle: Attachment | None = None
        """The handle of the latest ``fit()``."""
        self._options = check_options(options)
        self._gather = gather
        self._uses_folder = False
        self._loaded: dict[str, Any] = {}
        self._step = 0

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        previous = self.handle
        if previous is not None:  # the previous fit() may have raised
            previous.remove()
        is_sharded = bool(fsdp_modules(pl_module))
        is_alone = trainer.world_size == 1 and trainer.model is pl_module and not is_sharded
        self.handle = bind(
            self.pipeline,
            trainer.model,
            trainer.optimizers,
            {"group": ALONE if is_alone else None} | self._options,
            scaler=getattr(trainer.precision_plugin, "scaler", None),
            schedulers=[],  # Lightning steps them even if the scaler skips
            is_accumulating=lambda: pl_module.automatic_optimization and trainer.fit_loop._should_accumulate(),
        )
        if trainer.ckpt_path:
            self._resume(self.handle, trainer.ckpt_path)
        elif previous is not None and trainer.global_step == self._step:  # another fit() continues the run
            self.handle.load_state_dict(previous.state)
        self._loaded, self._step = {}, trainer.global_step
        size = trainer.world_size * sum(param.nbytes for param in pl_module.parameters() if param.requires_grad)
        gathers = (size <= _GATHER_LIMIT or trainer.world_size == 1) if self._gather is None else self._gather
        has_state = self.pipeline.stateful or runs_on_weights(self.pipeline)
        self._uses_folder = has_state and (is_sharded or not gathers)
        if self._uses_folder:
            folders = _CheckpointFolders(self, trainer.strategy)
            trainer.strategy.save_checkpoint, trainer.strategy.remove_checkpoint = folders.save, folders.remove

    def _resume(self, handle: Attachment, path: Any) -> None:
        if not self._loaded:
            report_fresh_state(handle, path)
        elif _IN_FOLDER not in self._loaded:
            handle.load_state_dict(self._loaded)
        elif get_filesystem(path).exists(
            folder := _name_folder(os.path.realpath(path) if Path(path).is_symlink() else path)
        ):
            load_folder(handle, folder)
        else:
            raise PipelineError(f"the state of {handle!r} belongs in {folder}; copy that folder with the checkpoint")

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if self.handle is None or trainer.global_step == self._step:
            return
        before, self._step = self._step, trainer.global_step
        every = trainer.log_every_n_steps
        if every and self._step // every > before // every:
            for logger in trainer.loggers:
                logger.log_metrics(read_metrics(self.handle), step=self._step - 1)
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        is_last_batch = trainer.is_last_batch or batch_idx + 1 == trainer.num_training_batches
        if 0 <= trainer.max_steps <= self._step or (is_last_epoch and is_last_batch):
            self.handle.finish()  # before the last validation and checkpoint

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if self.handle is not None and (trainer.should_stop or trainer.current_epoch + 1 == trainer.max_epochs):
            self.handle.finish()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        if self.handle is not None:
            self.handle.finish()
            self.handle.remove()

    def state_dict(self) -> dict[str, Any]:
        if self.handle is None:
            return self._loaded
        return {_IN_FOLDER: True} if self._uses_folder else self.handle.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._loaded = state_dict  # the model is not wrapped yet

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self._loaded = {}

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        # Written by the callback that earlier manuals showed. Lightning calls load_state_dict after this.
        self._loaded = checkpoint.get("callbacks", {}).get("Synchronise", {})


@dataclass
class _CheckpointFolders:
    """Saves and removes a folder with each checkpoint of `strategy`. Callbacks are not told a checkpoint's path."""

    callback: SyncCallback
    strategy: Any

    def save(self, checkpoint: dict[str, Any], filepath: Any, *args: Any, **kwargs: Any) -> None:
        if self.callback.handle is not None and "callbacks" in checkpoint:  # not with weights_only
            save_folder(self.callback.handle, _name_folder(self.strategy.broadcast(filepath)))
        type(self.strategy).save_checkpoint(self.strategy, checkpoint, filepath, *args, **kwargs)

    def remove(self, filepath: Any) -> None:
        type(self.strategy).remove_checkpoint(self.strategy, filepath)
        files = get_filesystem(filepath)
        if self.strategy.is_global_zero and files.exists(_name_folder(filepath)):
            files.rm(_name_folder(filepath), recursive=True)


def _name_folder(checkpoint: Any) -> str:
    return f"{checkpoint}.ptcollect"
