"""The check for a stage that sees scaled gradients, because the GradScaler was not passed as ``loss_scale``."""

from __future__ import annotations

import gc
from typing import Any
from weakref import WeakSet

from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.engine.call.caller import Caller
from ptcollect.engine.distributed.streams import find_leaves
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.options import Options
from ptcollect.foundation.torch_internals.optimizers import find_active_scalers
from ptcollect.stages.pipeline import Pipeline

_CLIPPING = ("clip_by_value", "clip_by_global_norm")
_FIX = "pass loss_scale=scaler, or loss_scale=1.0 if these tensors are not scaled"
_reported: WeakSet[Any] = WeakSet()
_stages: Any = WeakIdKeyDictionary()  # by pipeline, which may be unhashable


def check_missing_scaler(pipeline: Pipeline, tree: Any, options: Options, caller: Caller) -> None:
    """Raise if a stage that clips or reads `params` would see gradients of a GradScaler that was not passed.

    Another custom stage may be linear, so it gets a warning, once per GradScaler.
    """
    if options.loss_scale is not None or caller.stage_options.wire.on_weights:
        return
    if (stages := _stages.get(pipeline)) is None:
        stages = _stages[pipeline] = _describe_affected_stages(pipeline)
    nonlinear, custom = stages
    if not (nonlinear or custom) or not _find_scalers(nonlinear):
        return
    has_gradients = any(leaf.ndim and leaf.is_floating_point() for leaf in find_leaves(tree))  # scalars are metrics
    if not has_gradients or all(scaler.get_scale() == 1 for scaler in _find_scalers(nonlinear)):
        return
    gc.collect()  # the scaler may be left over from an earlier run
    if not (scalers := _find_scalers(nonlinear)):
        return
    if nonlinear:
        raise PipelineError(
            f"a GradScaler is in use but was not passed, so {nonlinear} would act on scaled gradients; {_FIX}"
        )
    _reported.update(scalers)
    warn_caller(
        f"a GradScaler is in use but was not passed, so {custom} may act on scaled gradients; {_FIX}. This is harmless "
        "if the stage is linear",
        RuntimeWarning,
    )


def _describe_affected_stages(pipeline: Pipeline) -> tuple[str, str]:
    """Return the repr of the first stage that needs true values and of the first custom stage; "" if there is none.

    Custom reducers are ignored, because they are usually linear.
    """
    stages = [stage for stage in pipeline.all_stages() if not stage.sends and pipeline.works_on != "parameters"]
    nonlinear = [repr(each) for each in stages if each._takes_params or (each.is_builtin and each.name in _CLIPPING)]
    custom = [repr(stage) for stage in stages if stage.runs_user_code]
    return next(iter(nonlinear), ""), next(iter(custom), "")


def _find_scalers(nonlinear: str) -> list[Any]:
    return [scaler for scaler in find_active_scalers() if nonlinear or scaler not in _reported]
