"""Resumes a handle after a framework has loaded the model, the optimizers and the schedulers."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import torch

from ptcollect.adapters.attachment import Attachment
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.replicas import list_saved_weights
from ptcollect.integrations.part_files import SaveRecord
from ptcollect.integrations.parts import find_parts, gather_objects, load_parts
from ptcollect.integrations.settings import Settings
from ptcollect.integrations.weight_samples import choose_names, lies_outside, sample_weights
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.pipeline import Pipeline


def has_state(pipeline: Pipeline) -> bool:
    """Return whether a handle of `pipeline` adds anything to a checkpoint."""
    return pipeline.stateful or runs_on_weights(pipeline)


def resume(handle: Attachment, folder: Path, record: SaveRecord | None) -> None:
    """Load the state in `folder`, inside a framework's checkpoint, if it is that of `record`. All ranks call this."""
    waiver = _name_waiver(handle, folder, record)
    may_lack_parts = waiver is None or any(gather_objects(waiver.exists()))
    how_to_skip = f"delete the folder {folder} on all machines"
    if not may_lack_parts:
        how_to_skip += f", and create the empty file {waiver}"
    is_partial = bool(record and record.run and not record.is_joint and handle.slot.ranks > 1)
    load = partial(load_state, handle, is_partial=is_partial)
    single_file = folder.with_name("ptcollect.pt")  # written by the callback that earlier manuals showed
    with add_advice(f"{how_to_skip}. To resume with the first rank's state, leave only its file in that folder"):
        if load_parts(handle, folder, record, load, may_lack_parts=may_lack_parts):
            return
        if not may_lack_parts:
            raise PipelineError(
                f"the checkpoint was saved with the state of a pipeline, but {folder} has no file of that save; copy "
                "that folder together with the checkpoint"
            )
        if single_file.exists():
            load(torch.load(single_file, map_location="cpu", weights_only=True))
            return
    report_fresh_state(handle, folder.parent)


def refuse_saved_state(handle: Attachment, folder: Path, record: SaveRecord | None) -> None:
    """Raise a PipelineError if a checkpoint has a state, which the stateless `handle` would drop. It sends nothing."""
    if find_parts(handle, folder, record):
        raise PipelineError(
            f"the state does not belong to {handle.pipeline!r}, which has none. To switch pipelines, delete the folder "
            f"{folder} on all machines"
        )


def load_state(handle: Attachment, state: State, *, is_alone: bool = False, is_partial: bool = False) -> None:
    """Load `state`, but keep the settings that the user has changed. Unless `is_alone`, all ranks must call this.

    Args:
        handle: the handle that resumes.
        state: what its ``state_dict`` returned.
        is_alone: whether this rank trains without the other ranks of the world.
        is_partial: whether some ranks have not saved, so that the model may be an average with unknown weights.
    """
    if not runs_on_weights(handle.pipeline):
        handle.load_state_dict(state)
        return
    optimizers, schedulers = handle._arguments.optimizers, handle._list_schedulers()
    settings, names = Settings(optimizers, schedulers), choose_names(handle._claim.parameters)
    loaded_sample = sample_weights(handle._claim.parameters, names)
    handle.load_state_dict(state)

    samples = [sample_weights(weights, names) for weights in list_saved_weights(state.get("replicas", {}))]
    own = Settings(optimizers, schedulers).texts, samples
    by_rank = [own] if is_alone else gather_objects(own)
    settings.restore_edits(texts for texts, _ in by_rank)
    if not is_partial and lies_outside(loaded_sample, [sample for _, each in by_rank for sample in each]):
        warn_caller(
            f"ptcollect: the checkpoint's model is not the one that the state of {handle!r} was saved with, and that "
            "state has replaced its weights. If you have edited the model, stop, and resume without the state. This is "
            "harmless if your code saves other weights than it trains, such as an EMA",
            RuntimeWarning,
        )


def report_fresh_state(handle: Attachment, checkpoint: object) -> None:
    """Log that `checkpoint` was written without ptcollect."""
    if handle.pipeline.stateful:
        logging.getLogger("ptcollect").warning(
            "%s has no state of %r from its last save: the pipeline starts from its initial state",
            checkpoint,
            handle.pipeline,
        )


@contextmanager
def add_advice(how_to_skip: str) -> Iterator[None]:
    """Add to a PipelineError of the block what the user must do to resume without the state."""
    try:
        yield
    except PipelineError as error:
        error.args = (f"{error}. To resume with a fresh state, as for another pipeline, {how_to_skip}",)
        raise


def _name_waiver(handle: Attachment, folder: Path, record: SaveRecord | None) -> Path | None:
    """Return the file with which a user gives up the missing state of one save; None if no state is required."""
    if record is None or not record.run or not has_state(handle.pipeline):
        return None
    return folder.with_name(f"{folder.name}-skip-{record.run[:8]}-{record.step}")
