"""Run a pipeline on gradients plus residuals and collect its compression errors, for `error_feedback`.

A leaf is *narrow* if its dtype has less precision than its residual, as bfloat16 has. Its result is computed in the
residual's dtype and then rounded, and that rounding error belongs in the residual too. A reducer does this for 16-bit
leaves, bucket by bucket. Any other narrow leaf is *widened*: converted here, and rounded here afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import torch
from torch import Tensor

from ptcollect.codecs.cast import cast_saturating
from ptcollect.foundation.leaves.dtypes import fresh_copy, match_strides, wide_dtype
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.bucket_io import HALVES
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.residual import Residuals
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Setting
from ptcollect.transforms.stored_residuals import Waiting

_RESIDUAL_DTYPES = (torch.float32, torch.float64, torch.complex64, torch.complex128)


async def apply_with_residuals(
    inner: Pipeline,
    tree: Leaves,
    addends: Leaves,
    state: StageStates,
    context: Context,
    *,
    make_residual: Callable[[str, Tensor], Tensor] | None,
    records_rounding: Callable[[Pipeline, Context], bool],
    may_wait: bool,
) -> tuple[Leaves, Leaves, StageStates]:
    """Return the result of `inner` on ``tree + addends``, the new residuals, and the next state of `inner`.

    The reducer adds and subtracts bucket by bucket, in its kernels, so that the whole sum is never stored.

    Args:
        inner: the pipeline that compresses.
        tree: the gradients.
        addends: the tensors to add, by path. An entry is removed when its leaf is sent.
        state: the state of `inner`.
        context: the context of the call.
        make_residual: maps a path and its compression error to the residual; None if that is the error itself.
        records_rounding: returns whether this rank's errors include the rounding of results to a narrow dtype.
        may_wait: see `Residuals.may_wait`.
    """
    paths = set(addends)
    narrow = {path for path, leaf in tree.items() if leaf.dtype not in _RESIDUAL_DTYPES and path in paths}
    residuals = Residuals(addends, leaf_scale=context.wire.leaf_scale, owed_is_temporary=isinstance(addends, Waiting))
    residuals.may_wait = may_wait
    widened, adds_rounding = narrow, False
    if narrow:
        adds_rounding = records_rounding(inner, context)
        if _rounds_in_buckets(inner, context):
            residuals.records_rounding = adds_rounding
            widened = {path for path in narrow if tree[path].dtype not in HALVES}

    if make_residual is not None:  # the error of a widened leaf is complete only when its result has been rounded
        residuals.kept_as = lambda path, error: error if path in widened else make_residual(path, error)
    elif not widened:  # the reducer's errors are the final residuals, so it may choose their memory and their layout
        residuals.reuse = context.reuse
        residuals.keeps_spans = context.call.options.keeps_spans and reaches_reducer(inner)
    inputs = _widen_leaves(tree, widened) if widened else tree
    result, next_state = await inner.apply(inputs, state, context.replace(residuals=residuals))

    # The remaining errors have not passed through `kept_as`.
    lossless = paths - residuals.owed.keys() - residuals.dropped.keys()  # nothing was encoded, as on a single rank
    errors = {path: torch.zeros_like(tree[path], dtype=wide_dtype(tree[path].dtype)) for path in lossless}
    if widened:
        errors |= {path: error for path, error in residuals.dropped.items() if path in widened}
        rounded = {path: _round_result(result[path], leaf) for path, leaf in tree.items() if path in widened}
        if adds_rounding:
            _add_rounding_errors(errors, result, rounded, residuals.resized)
        result = result | rounded
    if make_residual is not None:
        errors = {path: make_residual(path, error) for path, error in errors.items()}
    return result, residuals.dropped | errors, next_state


def _add_rounding_errors(errors: Leaves, wide: Leaves, rounded: Leaves, resized: Collection[str]) -> None:
    """Add what was lost in rounding the results `wide` to the entries of `errors`; see `Residuals.resized`."""
    for path, leaf in rounded.items():
        if path in errors and path not in resized:  # a leaf without an entry was not sent, and keeps its residual
            errors[path] = errors[path] + (wide[path] - leaf.to(wide[path].dtype))


def reaches_reducer(inner: Pipeline) -> bool:
    """Return whether `inner` passes its input tensors unchanged to its reducer or to ``shard()``.

    That holds if the earlier stages, such as `bucketize` and `compress`, only configure how tensors are sent.
    """
    *settings, last = inner.all_stages()
    return last.sends and all(isinstance(stage, Setting) or stage.engine_hints.finds_nodes for stage in settings)


def _rounds_in_buckets(inner: Pipeline, context: Context) -> bool:
    """Return whether the reducer can upcast 16-bit leaves to float32 and round the results back, bucket by bucket."""
    *_, last = inner.all_stages()
    return reaches_reducer(inner) and context.axes[context.axis(last.axis, last.name)].size > 1


def _round_result(value: Tensor, like: Tensor) -> Tensor:
    """Return `value` in the dtype and strides of `like`. It saturates, since a residual may push it out of range."""
    return match_strides(value.to(like.dtype) if like.is_complex() else cast_saturating(value, like.dtype), like)


def _widen_leaves(tree: Leaves, paths: Collection[str]) -> Donated:
    """Return leaves that the inner pipeline may overwrite, with those at `paths` converted to at least float32."""
    take = (lambda leaf: leaf) if isinstance(tree, Donated) else fresh_copy
    return Donated({path: x.to(wide_dtype(x.dtype)) if path in paths else take(x) for path, x in tree.items()})
