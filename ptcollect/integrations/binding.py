"""Binding `attach` to a framework's scaler, schedulers, logger and checkpoint folders."""

from __future__ import annotations

import inspect
import logging
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save

from ptcollect.adapters.attach import attach
from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError
from ptcollect.stages.pipeline import Pipeline

SUBFOLDER = "ptcollect"
"""Where the state is, inside a framework's checkpoint folder."""


def check_options(options: dict[str, Any]) -> dict[str, Any]:
    """Return `options`, or raise a TypeError now if `attach` would not know one when training starts."""
    inspect.signature(attach).bind(None, None, None, **options)
    return options


def bind(
    pipeline: Pipeline,
    model: torch.nn.Module,
    optimizers: Any,
    options: dict[str, Any],
    *,
    scaler: Any,
    schedulers: Iterable[Any],
    is_accumulating: Callable[[], bool],
) -> Attachment:
    """Attach `pipeline` with what the framework knows about the run."""
    defaults: dict[str, Any] = {} if scaler is None else {"loss_scale": scaler.get_scale}
    handle = attach(pipeline, model, optimizers, **(defaults | options))
    # A step that the scaler skips holds back that rank's scheduler.
    companions = {} if scaler is None else {f"scheduler{index}": each for index, each in enumerate(schedulers)}
    handle.follow_loop(is_accumulating, companions)
    return handle


def read_metrics(handle: Attachment, prefix: str = "ptcollect") -> dict[str, float]:
    """Return the handle's metrics under the names that loggers show."""
    return {f"{prefix}/{name}": value for name, value in handle.metrics().items()}


def save_folder(handle: Attachment, folder: str | Path) -> None:
    """Write the handle's state, every rank its own part."""
    with _translate_errors(f"cannot write {folder}", "check that all ranks can write there"):
        if state := handle.state_dict(gather=False):
            save({"sync": state}, checkpoint_id=folder)


def load_folder(handle: Attachment, folder: str | Path) -> None:
    """Load what `save_folder` wrote into a handle that has not taken a step."""
    state = {"sync": handle.state_dict(gather=False)}
    if state["sync"]:
        fix = "resume with the pipeline that saved it, on a shared file system, or delete the folder for a fresh state"
        with _translate_errors(f"cannot load {folder} into {handle!r}", fix):
            load(state, checkpoint_id=folder)
        handle.load_state_dict(state["sync"])


def resume(handle: Attachment, checkpoint: str | Path, subfolder: str = SUBFOLDER) -> None:
    """Load the state from a framework's checkpoint folder, if it has one."""
    folder, single_file = Path(checkpoint, subfolder), Path(checkpoint, "ptcollect.pt")
    found = [folder.exists()]
    if dist.is_initialized():  # loading is collective
        found *= dist.get_world_size()
        dist.all_gather_object(found, found[0])
    if any(found):
        load_folder(handle, folder)
    elif single_file.exists():  # written by the callback that earlier manuals showed
        handle.load_state_dict(torch.load(single_file, map_location="cpu", weights_only=True))
    else:
        report_fresh_state(handle, checkpoint)


def report_fresh_state(handle: Attachment, checkpoint: object) -> None:
    """Log that `checkpoint` was written without ptcollect."""
    if handle.pipeline.stateful:
        logging.getLogger("ptcollect").warning("%s has no state of %r: it starts fresh", checkpoint, handle.pipeline)


@contextmanager
def _translate_errors(problem: str, fix: str) -> Iterator[None]:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is (disabled|unavailable)|Detected an existing checkpoint")
        try:
            yield
        except CheckpointException as error:  # not an Exception
            cause, _ = next(iter(error.failures.values()))
            raise PipelineError(f"{problem} ({cause}); {fix}") from error
