"""Skipped steps: if any rank has NaN or Inf, all ranks return NaN and the step's values stay out of the state."""

from __future__ import annotations

import math

import torch

from ptcollect.errors import NonFiniteError, warn_caller
from ptcollect.foundation.leaves.dtypes import match_strides, select_floating, with_strides
from ptcollect.foundation.leaves.sparse import build_sparse
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import any_rank
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent


async def should_skip_step(pipeline: Pipeline, out: Leaves, sent: Sent, context: Context) -> bool:
    """Return whether any rank had NaN or Inf in this step. All ranks get the same answer.

    A reduced result that is identical on all ranks already carries this information. The ranks exchange a flag only if
    some leaves are rank-local, or if the results may differ between ranks.
    """
    assert context.nonfinite is not None  # noqa: S101  (set by the caller)
    floating = select_floating(out).keys() - {*pipeline.buffer_paths}  # a mask may well be infinite
    for path in floating - frozenset[str]().union(*sent.values()):
        context.nonfinite.look([path], out[path].values() if out[path].is_sparse else out[path])
    is_in_payload = pipeline.consensus and context.call.custom.unguarded is None
    covered_axes = {axis for axis, paths in sent.items() if is_in_payload and floating <= paths}
    flag_axes = [axis for axis, place in context.axes.items() if place.size > 1 and axis not in covered_axes]
    found = bool(context.nonfinite.found())
    return await any_rank(found, context.along(flag_axes)) if flag_axes else found


def warn_of_nan(pipeline: Pipeline) -> None:
    """Warn if `skip_nonfinite` returns NaN gradients; without a loss scale, no GradScaler will skip the step."""
    is_counted = any(stage.engine_hints.skips_with is not None for stage in pipeline.keepers)
    if is_counted and math.isnan(choose_fill(pipeline)) and pipeline.works_on != "parameters":
        warn_caller(
            "skip_nonfinite() returns NaN gradients for this step, and optimizer.step() would make the weights NaN; "
            "write skip_nonfinite(zeros=True), or pass loss_scale= (1.0 if your loop skips such steps itself). "
            "This is harmless if the loop skips this step",
            RuntimeWarning,
        )


def build_skipped_step(
    pipeline: Pipeline, out: Leaves, before: StageStates, context: Context, weights: Leaves | None = None
) -> tuple[Leaves, StageStates]:
    """Return the result and the state of a step that is skipped because of NaN or Inf.

    `weights` is the call's input if it works on parameters, and None if it works on gradients.
    """
    assert context.nonfinite is not None  # noqa: S101
    found, fill = context.nonfinite.found(), choose_fill(pipeline)
    after = tuple(stage.record_skipped_step(own, found) for stage, own in zip(pipeline.keepers, before, strict=True))
    if weights is not None and not math.isnan(fill):
        return _return_to_global_weights(pipeline, weights, before, context), after
    return Donated(out | {path: _full_like(leaf, fill) for path, leaf in select_floating(out).items()}), after


def choose_fill(pipeline: Pipeline) -> float:
    """Return the value that fills the gradients when `pipeline` skips a step: NaN, unless a stage specifies another."""
    fills = (stage.engine_hints.skips_with for stage in pipeline.keepers)
    return next((fill for fill in fills if fill is not None and not math.isnan(fill)), math.nan)


def _return_to_global_weights(pipeline: Pipeline, weights: Leaves, before: StageStates, context: Context) -> Leaves:
    """Return `weights` rolled back to the last synchronized weights, for an outer step skipped due to NaN or Inf.

    Buffers and rank-local leaves keep their values.
    """
    start = pipeline.find_global_weights(before, context.step)
    trained = frozenset(select_floating(weights)).difference(pipeline.buffer_paths)
    if lost := frozenset[str]().union(*pipeline.sent(trained, context).values()) - start.keys():
        raise NonFiniteError(
            f"{pipeline.as_typed}: some rank has NaN or Inf in its weights, and no stage keeps the last synchronized "
            f"value of {min(lost)!r} to roll back to; reload a checkpoint. To skip such rounds, put "
            "skip_nonfinite(zeros=True) after diloco(every, outer=sgd(1.0)); a round with delay= cannot be skipped"
        )
    return {
        path: match_strides(start[path].to(leaf.dtype, copy=True), leaf) if path in start else leaf
        for path, leaf in weights.items()
    }


def _full_like(leaf: torch.Tensor, fill: float) -> torch.Tensor:
    if leaf.is_sparse:
        return build_sparse(leaf.indices()[0], torch.full_like(leaf.values(), fill), leaf.shape)
    return with_strides(torch.full(leaf.shape, fill, dtype=leaf.dtype, device=leaf.device), leaf)
