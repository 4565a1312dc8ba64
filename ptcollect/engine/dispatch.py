"""Dispatches a pipeline call to the engine, or to a traceable path under autograd, `torch.func` or a tracer."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from ptcollect.engine.call.caller import AUXILIARY, FOR_USER, Caller, Outcome
from ptcollect.engine.call.nested_calls import in_stage, refuse_nested_call
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.engine.functional import compiled, traced
from ptcollect.engine.functional.captures import end_watch, start_watch
from ptcollect.engine.functional.derivatives import attach_derivative
from ptcollect.engine.functional.ranks import active_ranks, choose_group
from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.traced import has_tangent, map_tensors
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.foundation.pending import Pending
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.func import in_fake_mode, in_make_fx, in_transform, may_be_traced
from ptcollect.stages.comm.context import position
from ptcollect.stages.pipeline import Engine, Pipeline

_DIRECT = "direct call"


class Dispatcher(Engine):
    """The engine of all pipelines. It runs the user's own calls; adapters use `run_for_adapter`."""

    def run(self, pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions) -> tuple[Any, State]:
        if in_stage.get():
            refuse_nested_call(pipeline)
        caller = Caller(_DIRECT, pipeline, has_users_tree=True, is_direct=True, has_float_means=True)
        has_custom_code = pipeline._traits.has_custom_code
        may_capture = has_custom_code and "differentiable" not in options and torch.is_grad_enabled()
        if may_capture and not may_be_traced():
            return _run_user_code(pipeline, tree, state, options, caller)
        outcome = _route_call(pipeline, tree, state, options, caller)
        if outcome.record is None:
            return outcome.tree, outcome.state
        return attach_derivative(pipeline, tree, state, outcome), outcome.state

    def bind_axes(self, group: Group | None) -> Group | None:
        return choose_group(group, names_axis=True)

    def start(self, pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions) -> Pending:
        if in_stage.get():
            refuse_nested_call(pipeline)
        _refuse_make_fx(pipeline, options, "start() of", "use update")
        if _needs_derivative(tree, state, options):
            raise PipelineError(
                f"{pipeline!r}.start() runs on another thread, so it does not support autograd or torch.func; use "
                "update() instead"
            )
        caller = Caller(_DIRECT, pipeline, has_users_tree=True, is_direct=True, has_float_means=True)
        pending = engine.start(pipeline, tree, state, options, caller)
        if torch.is_grad_enabled():
            pending._attach_derivative = partial(attach_derivative, pipeline, tree, state)
        return pending

    def record(self, pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions) -> tuple[Any, State]:
        return compiled.record(pipeline, tree, state, options)


@eager
def run_for_adapter(
    pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions, caller: Caller = AUXILIARY
) -> Outcome:
    """Run the call that an adapter describes with `caller`."""
    if in_stage.get():
        refuse_nested_call(pipeline)
    return _route_call(pipeline, tree, state, options, caller)


def _run_user_code(
    pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions, caller: Caller
) -> tuple[Any, State]:
    """Run a call whose stages may capture tensors with a derivative."""
    watch = start_watch(pipeline, tree, state, options.get("params"))
    with watch or nullcontext():
        outcome = engine.run(pipeline, tree, state, options, caller)
    captured = end_watch(pipeline, watch)
    if outcome.record is None and not captured:
        return outcome.tree, outcome.state
    return attach_derivative(pipeline, tree, state, outcome, captured), outcome.state


def _route_call(pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions, caller: Caller) -> Outcome:
    is_ordinary = not ("differentiable" in options or may_be_traced())
    if is_ordinary:
        return engine.run(pipeline, tree, state, options, caller)

    # `separate_results` would detach the results of a direct call from the trace.
    traced_caller = FOR_USER if caller.is_direct else caller
    if _needs_derivative(tree, state, options):
        _refuse_make_fx(pipeline, options, "a derivative or vmap of", "take the gradient before the call")
        if options.get("differentiable") is False:
            tree, state, options = map_tensors(torch.detach, (tree, state, options))
        return traced.run(pipeline, tree, state, options, traced_caller)
    if in_make_fx():
        return _run_under_make_fx(pipeline, tree, state, options, traced_caller)
    if in_fake_mode():
        _refuse_fake_tensors(pipeline, options)
    return engine.run(pipeline, tree, state, options, caller)


def _refuse_fake_tensors(pipeline: Pipeline, options: RunOptions) -> None:
    if pipeline.needs_group and _has_peers(options):
        raise PipelineError(f"{pipeline!r} cannot send a FakeTensor; with torch.export, pass strict=True")


def _run_under_make_fx(
    pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions, caller: Caller
) -> Outcome:
    # A single rank sends nothing, so with a constant step the tracer may look inside a call that keeps no tensors.
    is_constant = state is not None and list(state) == ["step"] and isinstance(state["step"], int)
    if not pipeline.needs_group or (is_constant and not _has_peers(options)):
        return engine.run(pipeline, tree, state, options, caller)
    # The operator has no `Caller`, so it refuses an adapter's own objects as it does any that is not a tensor.
    adapter_objects = [each for each in (caller.meter, caller.pipeline) if each is not None]
    tree, state = compiled.record(pipeline, tree, state, options, adapter_objects)
    return Outcome(tree, state, [])


def _refuse_make_fx(pipeline: Pipeline, options: RunOptions, what: str, fix: str) -> None:
    if in_make_fx() and pipeline.needs_group and (active_ranks.get() or _has_peers(options)):
        raise PipelineError(
            f"make_fx cannot record {what} {pipeline!r}; {fix}, or trace the code before and after the call separately"
        )


def _has_peers(options: RunOptions) -> bool:
    return position(axes_of(options.get("group")))[1] > 1


def _needs_derivative(tree: Any, state: State | None, options: RunOptions) -> bool:
    differentiable = options.get("differentiable")
    if differentiable is not None and not isinstance(differentiable, bool):
        raise TypeError(f"differentiable: expected True or False, got {differentiable!r}")
    return differentiable or in_transform() or has_tangent((tree, state, options.get("weight"), options.get("params")))
