"""The check for a stage that sees scaled gradients, because the GradScaler was not passed as ``loss_scale``."""

from __future__ import annotations

import gc
from typing import Any
from weakref import WeakSet

from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.options import Options
from ptcollect.foundation.torch_internals.optimizers import find_active_scalers
from ptcollect.interpreters.runtime.streams import find_leaves
from ptcollect.interpreters.step.caller import Caller
from ptcollect.stages.pipeline import Pipeline

_CLIPPING = ("clip_by_value", "clip_by_global_norm")
_FIX = "pass loss_scale=scaler, or loss_scale=1.0 if these tensors are not scaled"
_reported: WeakSet[Any] = WeakSet()
_stages: Any = WeakIdKeyDictionary()  # by pipeline, which may be unhashable


def check_missing_scaler(pipeline: Pipeline, tree: Any, options: Options, caller: Caller) -> None:
    """Raise if a clipping stage would see gradients of a GradScaler that was not passed as ``loss_scale``.

    A custom stage may be linear, so it gets a warning, once per GradScaler.
    """
    if options.loss_scale is not None or caller.stage_options.wire.on_weights:
        return
    if (stages := _stages.get(pipeline)) is None:
        stages = _stages[pipeline] = _describe_affected_stages(pipeline)
    clipping, custom = stages
    if not (clipping or custom) or not _find_scalers(clipping):
        return
    has_gradients = any(leaf.ndim and leaf.is_floating_point() for leaf in find_leaves(tree))  # scalars are metrics
    if not has_gradients or all(scaler.get_scale() == 1 for scaler in _find_scalers(clipping)):
        return
    gc.collect()  # the scaler may be left over from an earlier run
    if not (scalers := _find_scalers(clipping)):
        return
    if clipping:
        raise PipelineError(
            f"a GradScaler is in use but was not passed, so {clipping} would act on scaled gradients, and make them "
            f"far too small; {_FIX}"
        )
    _reported.update(scalers)
    warn_caller(
        f"a GradScaler is in use but was not passed, so {custom} may act on scaled gradients; {_FIX}. This is harmless "
        "if the stage is linear",
        RuntimeWarning,
    )


def _describe_affected_stages(pipeline: Pipeline) -> tuple[str, str]:
    """Return the repr of the first clipping stage and of the first custom stage, or "" for each that is missing.

    Custom reducers are ignored, because they are usually linear.
    """
    stages = [stage for stage in pipeline.all_stages() if not stage.sends and pipeline.works_on != "parameters"]
    clipping = [repr(stage) for stage in stages if stage.is_builtin and stage.name in _CLIPPING]
    custom = [repr(stage) for stage in stages if stage.runs_user_code]
    return next(iter(clipping), ""), next(iter(custom), "")


def _find_scalers(clipping: str) -> list[Any]:
    return [scaler for scaler in find_active_scalers() if clipping or scaler not in _reported]
