"""Decides, once for each call, how the custom code in its pipeline is treated."""

from __future__ import annotations

from functools import partial
from weakref import WeakSet

from ptcollect.errors import warn_caller
from ptcollect.stages.comm.call_facts import CustomCode
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.watched_step import watch_step
from ptcollect.stages.custom.nonfinite_inputs import find_unguarded_leaves
from ptcollect.stages.pipeline import Pipeline

_warned: WeakSet[type] = WeakSet()


def choose_rules(
    pipeline: Pipeline, paths: frozenset[str], step: int, *, has_scaler: bool, is_traced: bool
) -> CustomCode:
    """Return the rules for a step of `pipeline`, which has custom code, on the leaves `paths`."""
    if has_scaler or not pipeline.may_store_nan:
        return CustomCode(sorts_leaves=True, shows_overflow=has_scaler)
    # Only a transform in an ordinary call checks its own state for NaN.
    has_stateful_pipeline = any(isinstance(stage, Pipeline) for stage in pipeline.keepers)
    if is_traced or has_stateful_pipeline:
        return CustomCode(sorts_leaves=True, shows_overflow=True)
    return CustomCode(sorts_leaves=True, unguarded=find_unguarded_leaves(pipeline, paths, step))


def watch_constant_step(pipeline: Pipeline, context: Context) -> Context:
    """Return a copy of `context` that warns if custom code reads its step, which `pipeline` does not count."""
    return watch_step(context, partial(_warn_of_constant_step, pipeline))


def _warn_of_constant_step(pipeline: Pipeline) -> None:
    stages = [stage for stage in pipeline.all_stages() if not stage.is_builtin]
    kinds = {type(stage) for stage in stages}
    if kinds.issubset(_warned) or any(stage.round_schedule for stage in stages):  # Schedule(1) is right at any step
        return
    _warned.update(kinds)
    warn_caller(
        f"a stage of {pipeline.as_typed} reads context.step, which stays 0 because no stage counts the steps; declare "
        "uses_step = True in its class. This is harmless if its result does not depend on the step",
        RuntimeWarning,
    )
