"""A pipeline in the Hugging Face Trainer: ``Trainer(..., callbacks=[SyncCallback(pipeline)])``."""

from __future__ import annotations

import inspect
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback

from ptcollect.adapters.attach import read_pipeline
from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError
from ptcollect.integrations.binding import SUBFOLDER, bind, check_options, read_metrics, resume, save_folder
from ptcollect.stages.pipeline import Pipeline

__all__ = ["SyncCallback"]


class SyncCallback(TrainerCallback):
    """Synchronize the Trainer's model with a pipeline, as `attach` does.

    The callback finds the GradScaler, adds ``ptcollect/*`` to the logs, and saves its state in each checkpoint folder.
    When training ends, all ranks have the same model.

    Args:
        pipeline: a pipeline, or its text for `parse`.
        **options: the keyword arguments of `attach`.
    """

    def __init__(self, pipeline: Pipeline | str, **options: Any) -> None:
        self.pipeline = read_pipeline("SyncCallback", pipeline)
        self.handle: Attachment | None = None
        """The handle of the latest ``train()``."""
        self._options = check_options(options)
        self._output_dir = ""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        trainer, checkpoint, trial = _find_train_call()
        if self.handle is not None:  # the previous train() may have raised
            self.handle.remove()
        self._output_dir = args.output_dir if trial is None else trainer._get_output_dir(trial)
        accelerator = trainer.accelerator
        self.handle = bind(
            self.pipeline,
            trainer.model_wrapped,
            trainer.optimizer,
            self._options,
            scaler=accelerator.scaler,
            schedulers=[trainer.lr_scheduler],
            is_accumulating=lambda: not accelerator.sync_gradients,
        )
        if checkpoint:
            resume(self.handle, checkpoint)
        # After the default flow, which decides when to stop, and before the callbacks that report logs.
        others = [callback for callback in trainer.callback_handler.callbacks if callback is not self]
        trainer.callback_handler.callbacks = [*others[:1], self, *others[1:]]

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **kwargs: Any) -> None:
        if self.handle is not None and "loss" in logs:
            metrics = read_metrics(self.handle)
            logs.update(metrics)
            state.log_history[-1].update(metrics)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self.handle is not None and control.should_training_stop:  # before the last evaluation and checkpoint
            self.handle.finish()

    on_epoch_end = on_step_end

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self.handle is not None and not args.save_only_model:
            save_folder(self.handle, Path(self._output_dir, f"checkpoint-{state.global_step}", SUBFOLDER))

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self.handle is not None:
            self.handle.finish()
            self.handle.remove()


def _find_train_call() -> tuple[Any, str | None, Any]:
    """Return the Trainer and the arguments of its running ``train()``. The callback API passes neither."""
    frame = inspect.currentframe()
    while frame is not None:
        arguments = frame.f_locals
        if isinstance(arguments.get("self"), Trainer) and "resume_from_checkpoint" in arguments:
            return arguments["self"], arguments["resume_from_checkpoint"], arguments.get("trial")
        frame = frame.f_back
    raise PipelineError("SyncCallback works inside Trainer.train(); in a custom loop use pc.attach(pipeline, model)")
