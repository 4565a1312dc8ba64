"""Check what a custom transform passes to the built-in stages inside it."""

from __future__ import annotations

from typing import Any

from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.leaves.tree import Leaves, sort_leaves
from ptcollect.foundation.state.layout import StageStates, State
from ptcollect.stages.comm.context import Context
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage import Stage


def check_inner_call(stage: Stage, tree: Leaves, states: StageStates, context: Context) -> None:
    """Validate a call from a custom transform to the built-in `stage`.

    Raise a PipelineError if the shapes in `tree` do not match the stage's state, or if the stage is a `compress`
    that overrides a codec set by the custom transform.
    """
    if stage.name == "compress" and stage.loses:  # otherwise it only has a backward codec
        _check_codec(stage, context)
    elif stage.stateful and not stage.engine_hints.packs_state:
        _check_shapes(stage, tree, states[0], context)


def init_added_leaves(pipeline: Pipeline, tree: Leaves, states: StageStates, context: Context) -> StageStates:
    """Return the `states` of a built-in stage, with initial entries for leaves that a custom transform has added."""
    stage = pipeline.wrapper or pipeline
    structure = context.structure
    if structure is None or not stage.stateful:
        return states
    if stage.name in ("momentum", "skip_nonfinite"):  # these pass on a leaf that has no state
        return states
    known = set(structure.paths)
    added = {path: leaf for path, leaf in tree.items() if path not in known}
    try:
        return pipeline.follow(states, added) if added else states
    except PipelineError as error:
        raise PipelineError(
            f"a custom transform adds leaf {', '.join(map(repr, added))}, for which {stage!r} has no matching state; "
            "send it with await context.all_reduce(x), or subclass Transform, and in init, pass it to inner.begin"
        ) from error


def check_leaf_order(stage: Stage, tree: Leaves, context: Context) -> None:
    """Warn if the custom transform `stage` gets leaves that another has reordered, and not just added to."""
    structure = context.structure
    known = set(structure.paths if structure else ())
    original = {path: leaf for path, leaf in tree.items() if path in known}
    if sort_leaves(original) is not original:
        warn_caller(
            f"{stage!r} gets its leaves in an order that an earlier custom stage has changed. If that order differs "
            "between ranks, as that of a set does, and this stage joins leaves by position, its result is wrong; pass "
            "the leaves on in the order of tree. This is harmless if the order is the same on all ranks. Declare "
            "leafwise=True only if this stage treats each leaf alone",
            RuntimeWarning,
        )


def _check_codec(compress: Any, context: Context) -> None:
    caller = next((each for each in reversed(context._enclosing) if each.codec is not context.codec), None)
    if caller is None or context.codec in (None, compress.select_codec(context.step)):
        return
    between = list(caller.inner.all_stages(until=type(compress)))
    if compress in between and not any(stage.sends for stage in between):
        raise PipelineError(
            f"{caller.transform!r} chooses a codec, but {compress!r} after it replaces that codec; to choose one by "
            "step, remove the custom stage and pass a schedule: compress(lambda step: codec)"
        )


def _check_shapes(stage: Stage, tree: Leaves, state: State, context: Context) -> None:
    suspects = [each.transform for each in context._enclosing if not each.transform.elementwise]
    if not suspects:  # as between FSDP2's shards, where a state has shapes of its own
        return
    sums = [state.get(key, {}) for key, merge in stage.merges.items() if merge == "sum"]
    for entries in sums:
        for path, leaf in tree.items():
            if path in entries and entries[path].shape != leaf.shape:
                if suspects[-1].loses:
                    raise PipelineError(
                        f"{stage!r} keeps state for whole leaves, but gets the compressed ones of {suspects[-1]!r}; "
                        f"put {stage!r} before {suspects[-1]!r}, and only a codec and a reducer after it"
                    )
                raise PipelineError(
                    f"{' or '.join(map(repr, suspects))} passes on leaf {path!r} with shape {tuple(leaf.shape)}, but "
                    f"the state of {stage!r} has shape {tuple(entries[path].shape)}; follow it with stages that keep "
                    'no state, such as parse("sqrt8"), or subclass Transform, and in init, call inner.begin with '
                    "tensors of the new shapes"
                )
