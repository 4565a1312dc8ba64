"""The warning for a stage that sees scaled gradients, because the GradScaler was not passed as ``loss_scale``."""

from __future__ import annotations

import gc
from typing import Any
from weakref import WeakSet

from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.errors import warn_caller
from ptcollect.foundation.heap import list_grad_scalers
from ptcollect.foundation.options import Options
from ptcollect.foundation.torch_internals.optimizers import has_scaled, has_unscaled
from ptcollect.interpreters.runtime.streams import find_leaves
from ptcollect.interpreters.step.caller import Caller
from ptcollect.stages.pipeline import Pipeline

_CLIPPING = ("clip_by_value", "clip_by_global_norm")
_reported: WeakSet[Any] = WeakSet()
_stages: Any = WeakIdKeyDictionary()  # by pipeline, which may be unhashable


def warn_of_missing_scaler(pipeline: Pipeline, tree: Any, options: Options, caller: Caller) -> None:
    """Warn if a GradScaler was not passed as ``loss_scale`` and a clipping or custom stage may see scaled gradients.

    The warning is issued once per GradScaler.
    """
    if options.loss_scale is not None or caller.stage_options.wire.on_weights:
        return
    if (stage := _stages.get(pipeline)) is None:
        stage = _stages[pipeline] = _describe_affected_stage(pipeline)
    if not stage or not _find_scalers():
        return
    has_gradients = any(leaf.ndim and leaf.is_floating_point() for leaf in find_leaves(tree))  # scalars are metrics
    if not has_gradients or all(scaler.get_scale() == 1 for scaler in _find_scalers()):
        return
    gc.collect()  # the scaler may be left over from an earlier run
    if scalers := _find_scalers():
        _reported.update(scalers)
        warn_caller(
            f"a GradScaler is in use but was not passed, so {stage} may act on scaled gradients, which clipping would "
            "make far too small; pass loss_scale=scaler, or loss_scale=1.0 if these tensors are not scaled. This is "
            "harmless if the stage is linear",
            RuntimeWarning,
        )


def _describe_affected_stage(pipeline: Pipeline) -> str:
    """Return the repr of the first stage that loss scaling may affect, or "" if there is none.

    These are clipping and custom stages. Custom reducers are ignored, because they are usually linear.
    """
    for stage in () if pipeline.works_on == "parameters" else pipeline.all_stages():
        if not stage.sends and (stage.runs_user_code or stage.name in _CLIPPING):
            return repr(stage)
    return ""


def _find_scalers() -> list[Any]:
    """Return the active GradScalers that have not been warned about yet.

    The list is empty between a scaler's ``unscale_`` and ``update``, when the gradients are not scaled.
    """
    scalers = list_grad_scalers()
    if any(map(has_unscaled, scalers)):
        return []
    return [scaler for scaler in scalers if has_scaled(scaler) and scaler not in _reported]
