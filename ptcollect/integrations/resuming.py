"""Resumes a handle after a framework has loaded the model, the optimizers and the schedulers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial, reduce
from operator import and_
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.adapters.attachment import Attachment
from ptcollect.adapters.checks.sampler import Sampler
from ptcollect.adapters.optimizer_settings import list_setting_keys
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.checksums import compute_ordered_checksum
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.replicas import list_saved_weights
from ptcollect.integrations.loaded_weights import select_weights
from ptcollect.integrations.part_files import SaveRecord
from ptcollect.integrations.parts import find_parts, gather_objects, load_parts
from ptcollect.stages.comm.control import pack_bits
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.pipeline import Pipeline


def has_state(pipeline: Pipeline) -> bool:
    """Return whether a handle of `pipeline` adds anything to a checkpoint."""
    return pipeline.stateful or runs_on_weights(pipeline)


def resume(handle: Attachment, folder: Path, record: SaveRecord | None, stored: Container[str]) -> None:
    """Load the state in `folder`, inside a framework's checkpoint, if it is that of `record`. All ranks call this.

    `stored` is as for `load_state`.
    """
    waiver = _name_waiver(handle, folder, record)
    may_lack_parts = waiver is None or any(gather_objects(waiver.exists()))
    how_to_skip = f"delete the folder {folder} on all machines"
    if not may_lack_parts:
        how_to_skip += f", and create the empty file {waiver}"
    is_separate_save = bool(record and record.run and not record.is_joint)
    is_partial = is_separate_save and handle.slot.ranks > 1
    load = partial(load_state, handle, stored=stored, is_partial=is_partial)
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


def load_state(
    handle: Attachment,
    state: State,
    *,
    stored: Container[str],
    is_alone: bool = False,
    is_partial: bool = False,
) -> None:
    """Load `state`, but keep the weights and settings that the user has changed.

    Unless `is_alone`, all ranks must call this.

    Args:
        handle: the handle that resumes.
        state: what its ``state_dict`` returned.
        stored: the names of the tensors that the framework has loaded from the checkpoint's model.
        is_alone: whether this rank trains without the other ranks of the world.
        is_partial: whether some ranks have not saved, so that the model may be an average with unknown weights.
    """
    if not runs_on_weights(handle.pipeline):
        handle.load_state_dict(state)
        return
    optimizers, schedulers = handle._arguments.optimizers, handle._list_schedulers()
    gather = _wrap_in_list if is_alone else gather_objects
    settings = Settings(optimizers, schedulers)
    tensors = select_weights(handle._arguments.model)
    shard = handle._handle.shard
    replicas = list_saved_weights(state.get("replicas", {}), shard)
    differing = [] if is_partial else list_outside(tensors, replicas, shard, gather)
    edited = [name for name in differing if name in stored]  # the others still have their initial values
    values = {name: local(tensors[name]).detach().to("cpu", copy=True) for name in edited}
    handle.load_state_dict(state)
    handle._end_resume()

    # As without ptcollect, the run continues from the checkpoint's model.
    for name, value in values.items():
        local(tensors[name]).detach().copy_(value)
    handle._note_edits(edited)
    if edited:
        _report_other_weights(handle, edited)
    settings.restore_edits(gather(Settings(optimizers, schedulers).texts))


def _report_other_weights(handle: Attachment, names: list[str]) -> None:
    logging.getLogger("ptcollect").warning(
        "the checkpoint's model differs from the weights in the state of %r, in %d of its tensors, such as %r: "
        "training continues from the checkpoint's model. If that is an EMA or another copy, leave those tensors out "
        "of the model's load to continue from the trained weights",
        handle,
        len(names),
        names[0],
    )


def _wrap_in_list(value: Any) -> list[Any]:
    return [value]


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


# Keeps the settings of optimizers and schedulers that a user has changed for a resume.
#
# A framework loads one rank's settings into all ranks, with the user's edits. A parameter pipeline then restores each
# rank's own, which differ if a GradScaler has skipped steps. A loaded value that no rank has saved is therefore an
# edit. If the framework has loaded no optimizer, the schedule is merely at its start, which alone is no edit.


_PROGRESS_KEYS = {"last_epoch", "_step_count", "_last_lr", "_schedulers"}  # of torch's schedulers


class SettingKey(NamedTuple):
    """Where a setting is."""

    owner: int | str
    """The index of an optimizer, or the name of a scheduler."""
    group: int
    key: str


class Settings:
    """The plain values in the parameter groups of `optimizers` and in the state of `schedulers`, as they are now."""

    def __init__(self, optimizers: list[Any], schedulers: Mapping[str, Any]) -> None:
        self._optimizers, self._schedulers = optimizers, schedulers
        values: dict[SettingKey, Any] = {}
        for index, optimizer in enumerate(optimizers):
            keys = list_setting_keys(optimizer)
            for number, group in enumerate(optimizer.param_groups):
                values |= {SettingKey(index, number, key): group[key] for key in group.keys() & keys}
        for name, scheduler in schedulers.items():
            if isinstance(state := scheduler.state_dict(), dict):
                values |= {SettingKey(name, 0, key): value for key, value in state.items()}
        self._values, self._had_state = values, _has_state(optimizers)
        texts = {place: _describe(value) for place, value in values.items()}
        self.texts = {place: text for place, text in texts.items() if text}
        """The values in a form that ranks can exchange and compare."""

    def restore_edits(self, saved_texts: Iterable[Mapping[SettingKey, str]]) -> None:
        """Set each value again that is in none of `saved_texts`, the `texts` that the ranks have saved."""
        saved = {item for texts in saved_texts for item in texts.items()}
        edits = [place for place, _ in self.texts.items() - saved]
        was_unloaded = not self._had_state and _has_state(self._optimizers)
        if was_unloaded and all(map(self._is_progress, edits)):
            return
        for place in edits:
            value = self._values[place]
            if isinstance(place.owner, int):
                self._optimizers[place.owner].param_groups[place.group][place.key] = value
            else:
                scheduler = self._schedulers[place.owner]
                scheduler.load_state_dict(scheduler.state_dict() | {place.key: value})

    def _is_progress(self, place: SettingKey) -> bool:
        """Return whether a scheduler's steps change the value at `place`."""
        if isinstance(place.owner, str):
            return place.key in _PROGRESS_KEYS
        origin = {"lr": "initial_lr", "momentum": "max_momentum", "betas": "max_momentum"}.get(place.key)
        return origin in self._optimizers[place.owner].param_groups[place.group]


def _has_state(optimizers: list[Any]) -> bool:
    return any(getattr(optimizer, "state", None) for optimizer in optimizers)


def _describe(value: object) -> str:
    """Return a text that is equal for equal values; empty for what is not a plain value."""
    if isinstance(value, Tensor):
        return repr(value.item()) if value.numel() == 1 else ""
    if isinstance(value, dict):
        return _describe(list(value.items()))
    if isinstance(value, (list, tuple)):
        texts = list(map(_describe, value))
        return repr(texts) if all(texts) else ""
    return repr(value) if value is None or isinstance(value, (int, float, str)) else ""


# Tells from the samples of `Sampler` whether a checkpoint's model has been edited.


_RTOL, _ATOL = 2**-7, 1e-7  # weights may have been stored in bf16 or fp16


def list_outside(tensors: Leaves, replicas: list[Leaves], shard: str, gather: Callable[[Any], list[Any]]) -> list[str]:
    """Return the names of those `tensors` that equal neither a saved replica of `shard` nor any average of them.

    This rank has read `replicas`, and `gather` returns a value from each rank. The ranks exchange two bits for each
    sample in place of its values, which would grow with their number.
    """
    sides: dict[Hashable, tuple[int, int]] = {}
    keys = {}
    for name, tensor in tensors.items():
        values = Sampler([tensor]).read().cpu().flatten()
        keys[name] = shard, name, compute_ordered_checksum(values)  # the ranks may have loaded different models
        saved = [each[name] for each in replicas if name in each and each[name].shape == local(tensor).shape]
        if saved:
            low, high = torch.stack([Sampler([each]).read().cpu().flatten() for each in saved]).aminmax(dim=0)
            margin = _RTOL * torch.maximum(low.abs(), high.abs()) + _ATOL
            sides[keys[name]] = _pack_flags(values < low - margin), _pack_flags(values > high + margin)
    sides_by_rank = gather(sides)
    names = []
    for name, key in keys.items():
        pairs = [each[key] for each in sides_by_rank if key in each]
        is_below_all = pairs and reduce(and_, (below for below, _ in pairs))
        is_above_all = pairs and reduce(and_, (above for _, above in pairs))
        if is_below_all or is_above_all:
            names.append(name)
    return names


def _pack_flags(flags: Tensor) -> int:
    return int.from_bytes(pack_bits(flags.tolist()), "little")
