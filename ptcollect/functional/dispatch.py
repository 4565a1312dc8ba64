"""Choose who performs a call: the engine, unless autograd or a transform has to follow it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ptcollect.comm.context import position
from ptcollect.errors import PipelineError
from ptcollect.functional import traced
from ptcollect.functional.ranks import active_ranks
from ptcollect.leaves.traced import has_tangent, map_tensors
from ptcollect.pending import Pending
from ptcollect.runtime import engine
from ptcollect.runtime.process_groups import axes_of
from ptcollect.stages.pipeline import Pipeline
from ptcollect.state.layout import State
from ptcollect.torch_internals.func import in_make_fx, in_transform, may_be_traced


def run(pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any]) -> tuple[Any, State]:
    """Perform one call and wait for it."""
    if not ("differentiable" in options or may_be_traced()) or not _needs_tracing(pipeline, tree, state, options):
        return engine.run(pipeline, tree, state, options)
    if options.get("differentiable") is False:
        tree, state, options = map_tensors(torch.detach, (tree, state, options))
    return traced.run(pipeline, tree, state, options)


def start(pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any]) -> Pending:
    """Begin one call on the communication thread."""
    if _needs_tracing(pipeline, tree, state, options):
        raise PipelineError(f"{pipeline!r}.start: autograd and torch.func cannot follow another thread; use update")
    return engine.start(pipeline, tree, state, options)


def _needs_tracing(pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any]) -> bool:
    if in_make_fx() and pipeline.needs_group and (active_ranks.get() or position(axes_of(options.get("group")))[1] > 1):
        raise PipelineError(
            f"make_fx cannot record {pipeline!r}: the graph would replay what other ranks sent this time; trace the "
            "code before and after the call separately, or use torch.compile, which breaks the graph there"
        )
    differentiable = options.get("differentiable")
    if differentiable is not None and not isinstance(differentiable, bool):
        raise TypeError(f"differentiable: expected True or False, got {differentiable!r}")
    return differentiable or in_transform() or has_tangent((tree, state, options.get("weight")))
