"""Resumes a handle after a framework has loaded the model, the optimizers and the schedulers."""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path

import torch

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.replicas import list_saved_weights
from ptcollect.integrations.part_files import SUBFOLDER, list_parts, open_folder
from ptcollect.integrations.parts import gather_objects, load_parts
from ptcollect.integrations.settings import Settings
from ptcollect.integrations.weight_samples import choose_names, lies_outside, sample_weights
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.pipeline import Pipeline


def has_state(pipeline: Pipeline) -> bool:
    """Return whether a handle of `pipeline` adds anything to a checkpoint."""
    return pipeline.stateful or runs_on_weights(pipeline)


def resume(handle: Attachment, checkpoint: str | Path, subfolder: str = SUBFOLDER) -> None:
    """Load the state from a framework's checkpoint folder, if it has one. All ranks must call this."""
    folder = Path(checkpoint, subfolder)
    load = partial(load_state, handle, how_to_skip=_advise_deletion(folder))
    if load_parts(handle, folder, load):
        return
    single_file = Path(checkpoint, "ptcollect.pt")  # written by the callback that earlier manuals showed
    if single_file.exists():
        load(torch.load(single_file, map_location="cpu", weights_only=True))
    else:
        report_fresh_state(handle, checkpoint)


def refuse_saved_state(handle: Attachment, checkpoint: str | Path, subfolder: str) -> None:
    """Raise a PipelineError if a checkpoint has a state, which the stateless `handle` would drop. It sends nothing."""
    folder = Path(checkpoint, subfolder)
    if list_parts(*open_folder(folder)):
        raise PipelineError(
            f"the state does not belong to {handle.pipeline!r}, which has none. To switch pipelines, "
            f"{_advise_deletion(folder)}"
        )


def load_state(handle: Attachment, state: State, *, how_to_skip: str, is_alone: bool = False) -> None:
    """Load `state`, but keep the settings that the user has changed. Unless `is_alone`, all ranks must call this.

    Args:
        handle: the handle that resumes.
        state: what its ``state_dict`` returned.
        how_to_skip: what the user must do to resume without `state`.
        is_alone: whether this rank trains without the other ranks of the world.
    """
    if not runs_on_weights(handle.pipeline):
        _load_with_advice(handle, state, how_to_skip)
        return
    optimizers, schedulers = handle._arguments.optimizers, handle._list_schedulers()
    settings, names = Settings(optimizers, schedulers), choose_names(handle._claim.parameters)
    loaded_sample = sample_weights(handle._claim.parameters, names)
    _load_with_advice(handle, state, how_to_skip)

    samples = [sample_weights(weights, names) for weights in list_saved_weights(state.get("replicas", {}))]
    own = Settings(optimizers, schedulers).texts, samples
    by_rank = [own] if is_alone else gather_objects(own)
    settings.restore_edits(texts for texts, _ in by_rank)
    if lies_outside(loaded_sample, [sample for _, each in by_rank for sample in each]):
        warn_caller(
            f"ptcollect: the checkpoint's model is not the one that the state of {handle!r} was saved with, and that "
            f"state has replaced its weights. If a later save or an edit has changed the model, stop, and "
            f"{how_to_skip}. This is harmless if your code saves other weights than it trains, such as an EMA",
            RuntimeWarning,
        )


def report_fresh_state(handle: Attachment, checkpoint: object) -> None:
    """Log that `checkpoint` was written without ptcollect."""
    if handle.pipeline.stateful:
        logging.getLogger("ptcollect").warning(
            "%s has no state of %r: the pipeline starts from its initial state", checkpoint, handle.pipeline
        )


def _load_with_advice(handle: Attachment, state: State, how_to_skip: str) -> None:
    try:
        handle.load_state_dict(state)
    except PipelineError as error:
        error.args = (f"{error}. To resume with a fresh state, as for another pipeline, {how_to_skip}",)
        raise


def _advise_deletion(folder: Path) -> str:
    return f"delete the folder {folder} on all machines"
