"""Dispatches a pipeline call to the engine, or to a traceable path under autograd, `torch.func` or a tracer."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.traced import has_tangent, map_tensors
from ptcollect.foundation.pending import Pending
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals.func import in_make_fx, in_transform, may_be_traced
from ptcollect.interpreters.functional import compiled, traced
from ptcollect.interpreters.functional.ranks import active_ranks
from ptcollect.interpreters.runtime import engine
from ptcollect.interpreters.runtime.process_groups import axes_of
from ptcollect.stages.comm.context import position
from ptcollect.stages.pipeline import Pipeline

record = compiled.record


def run(
    pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any], *, is_direct: bool = True
) -> tuple[Any, State]:
    """Run `pipeline` on `tree` synchronously, and return the result and the new state."""
    eager_options = _mark_direct(pipeline, options) if is_direct else options
    if not ("differentiable" in options or may_be_traced()):
        return engine.run(pipeline, tree, state, eager_options)
    if not _needs_tracing(tree, state, options):
        if not in_make_fx():
            return engine.run(pipeline, tree, state, eager_options)
        # A single rank sends nothing, so with a constant step the tracer may look inside a call that keeps no tensors.
        is_constant = state is not None and list(state) == ["step"] and isinstance(state["step"], int)
        records = pipeline.needs_group and (not is_constant or _has_peers(options))
        return (record if records else engine.run)(pipeline, tree, state, options)
    _refuse_make_fx(pipeline, options, "a derivative or vmap of", "take the gradient before the call")
    if options.get("differentiable") is False:
        tree, state, options = map_tensors(torch.detach, (tree, state, options))
    return traced.run(pipeline, tree, state, options)


@eager
def run_for_adapter(
    pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any]
) -> tuple[Any, State]:
    """`Pipeline.update` with the options that only adapters may pass; see `Options`."""
    return run(pipeline, tree, state, options, is_direct=False)


def start(pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any]) -> Pending:
    """Begin one call on the communication thread."""
    _refuse_make_fx(pipeline, options, "start() of", "use update")
    if _needs_tracing(tree, state, options):
        raise PipelineError(
            f"{pipeline!r}.start() runs on another thread, so it does not support autograd or torch.func; use "
            "update() instead"
        )
    return engine.start(pipeline, tree, state, _mark_direct(pipeline, options))


def _mark_direct(pipeline: Pipeline, options: Mapping[str, Any]) -> dict[str, Any]:
    return {**options, "is_direct": True, "origin": ("direct call", pipeline)}


def _refuse_make_fx(pipeline: Pipeline, options: Mapping[str, Any], what: str, fix: str) -> None:
    if in_make_fx() and pipeline.needs_group and (active_ranks.get() or _has_peers(options)):
        raise PipelineError(
            f"make_fx cannot record {what} {pipeline!r}; {fix}, or trace the code before and after the call separately"
        )


def _has_peers(options: Mapping[str, Any]) -> bool:
    return position(axes_of(options.get("group")))[1] > 1


def _needs_tracing(tree: Any, state: State | None, options: Mapping[str, Any]) -> bool:
    differentiable = options.get("differentiable")
    if differentiable is not None and not isinstance(differentiable, bool):
        raise TypeError(f"differentiable: expected True or False, got {differentiable!r}")
    return differentiable or in_transform() or has_tangent((tree, state, options.get("weight")))
