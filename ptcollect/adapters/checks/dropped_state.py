"""Notices a loop that drops the state which `sync_grads` or `sync_params` returns."""

from __future__ import annotations

import sys
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.adapters.checks.samples import Course, Sample, choose_witnesses
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.stages.pipeline import Pipeline

_CHANGES = 8  # weight changes at one state step before the error; a retry or a rollback produces no new weights
_WITNESSES = 4
_OWN_REFERENCES = 2  # `_Repeats.result`, and the argument of getrefcount


@dataclass
class _Repeats:
    """A record of consecutive `sync_grads` or `sync_params` calls that were passed a state of the same step."""

    step: int | None
    course: Course = field(default_factory=Course)
    result: object = None
    """The state that one of the calls returned. It is held for two steps only; a dict has no weak references."""


_repeats: Any = WeakIdKeyDictionary()  # by the module, or by the storage of the first parameter


def note_step(caller: str, pipeline: Pipeline, source: nn.Module | Leaves, step: int | None, result: object) -> None:
    """Record a call with a state at `step`, and raise if the loop keeps discarding the returned state."""
    if not pipeline.stateful or not (isinstance(source, nn.Module) or source):
        return
    owner, offset = (source, 0) if isinstance(source, nn.Module) else _locate(next(iter(source.values())))
    by_stages = _repeats.setdefault(owner, {})
    repeats = by_stages.get(key := (caller, pipeline.state_names, offset))
    if repeats is None or repeats.step != step:
        by_stages[key] = _Repeats(step)
        return
    changes = _count_changes(repeats.course, _list_parameters(source))
    if changes == _CHANGES - 2:  # by the error, a variable that every step assigns has released it
        repeats.result = result
    elif changes >= _CHANGES and (repeats.result is None or sys.getrefcount(repeats.result) > _OWN_REFERENCES):
        by_stages[key] = _Repeats(step)  # the loop may keep many states, such as one per task
    elif changes >= _CHANGES:
        given = "state=None" if step is None else f"the state of step {step}"
        raise PipelineError(
            f"{caller}({pipeline.as_typed}, ...) keeps getting {given} while the weights change, so its residuals "
            f"are lost and its rounds never advance; keep the result: state = {caller}(pipeline, module, state)"
        )


def _locate(param: Tensor) -> tuple[object, int]:
    """Return the storage and offset that identify `param`; a weak reference to it would break ``swap_tensors``."""
    data = local(param)
    return data.untyped_storage(), int(data.storage_offset())


def _list_parameters(source: nn.Module | Leaves) -> Collection[Tensor]:
    return list(source.parameters()) if isinstance(source, nn.Module) else source.values()


def _count_changes(course: Course, params: Collection[Tensor]) -> int:
    witnesses = choose_witnesses(params, _WITNESSES)
    return course.count_changes(Sample(witnesses)) if witnesses else 0
