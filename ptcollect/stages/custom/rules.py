"""Decides, once for each call, how the custom code in its pipeline is treated."""

from __future__ import annotations

from ptcollect.stages.comm.call_facts import CustomCode
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.watched_step import watch_step
from ptcollect.stages.custom.nonfinite_inputs import find_unguarded_leaves
from ptcollect.stages.pipeline import Pipeline


def choose_rules(
    pipeline: Pipeline, paths: frozenset[str], step: int, *, has_scaler: bool, is_traced: bool
) -> CustomCode:
    """Return the rules for a step of `pipeline`, which has custom code, on the leaves `paths`."""
    if has_scaler or not pipeline._traits.may_store_nan:
        return CustomCode(sorts_leaves=True, shows_overflow=has_scaler)
    # Only a transform in an ordinary call checks its own state for NaN.
    has_stateful_pipeline = any(isinstance(stage, Pipeline) for stage in pipeline.keepers)
    if is_traced or has_stateful_pipeline:
        return CustomCode(sorts_leaves=True, shows_overflow=True)
    return CustomCode(sorts_leaves=True, unguarded=find_unguarded_leaves(pipeline, paths, step))


def watch_constant_step(pipeline: Pipeline, context: Context) -> Context:
    """Return a copy of `context` that raises if custom code reads its step, which `pipeline` does not count."""
    return watch_step(context, pipeline)
