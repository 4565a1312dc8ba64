"""Rewrite a lossy pipeline for leaves whose first dim is the virtual rank.

Error feedback treats each element alone, so it runs unchanged on such leaves. The other stages are replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import split_residual
from ptcollect.codecs.cast import SATURATED, cast_saturating
from ptcollect.codecs.codec import lets_residuals_wait
from ptcollect.foundation.leaves.dtypes import has_fractions, wide_dtype
from ptcollect.foundation.leaves.tree import Leaves, sort_leaves
from ptcollect.foundation.state.layout import StageStates, State
from ptcollect.kernels.pool import allocate
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.bucket_io import HALVES
from ptcollect.stages.comm.bucket_plan import find_bucket_plan
from ptcollect.stages.comm.buckets import make_comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.feedback import reduce_payload
from ptcollect.stages.comm.residual import Residuals
from ptcollect.stages.comm.wire import BucketSpec
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Setting
from ptcollect.transforms.error_feedback import ErrorFeedback, Waiting, unpack_residual
from ptcollect.transforms.low_rank import LowRank, project, subtract_outer
from ptcollect.transforms.orthonormal import orthonormal, write_outer
from ptcollect.transforms.tiles import Tiles


def batch_ranks(pipeline: Pipeline, leaves: Leaves, context: Context) -> Pipeline | None:
    """Rewrite `pipeline` to process all virtual ranks at once, on tensors whose first dim is the rank.

    Returns None if a stage has no batched form. The pipeline must then be simulated rank by rank.
    """
    if isinstance(pipeline, Reducer):
        return _BatchedReducer(pipeline.factory, pipeline.options) if _has_formula(pipeline, leaves, context) else None
    stage, children = pipeline.wrapper or pipeline, pipeline.children()
    if not (stage.is_builtin and isinstance(stage, (Chain, Setting, ErrorFeedback, LowRank, Tiles))) or children[1:]:
        return None
    inner = batch_ranks(children[0], leaves, stage.inside(context) if isinstance(stage, Setting) else context)
    if inner is None:
        return None
    if isinstance(stage, (LowRank, Tiles)):
        return (_BatchedLowRank if isinstance(stage, LowRank) else _BatchedTiles)(*astuple(stage))(inner)
    if isinstance(stage, ErrorFeedback) and stage.store is not None:
        return _StoringFeedback(*astuple(stage))(inner)
    return pipeline.with_children([inner])


def _has_formula(reducer: Reducer, leaves: Leaves, context: Context) -> bool:
    formula = reducer.factory.formula
    if formula is None or formula.encoded is None or not formula.covers(context.codec):
        return False
    # Only the first rank records the rounding of a 16-bit sum.
    dtypes = {torch.float32, torch.float64, *(HALVES if reducer.result != "sum" else ())}
    fits = all(leaf.dtype in dtypes for leaf in leaves.values() if has_fractions(leaf))
    return fits and len(context.axes) == 1 and context.size > 1


class _BatchedReducer(Reducer):
    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        options = dict(self.options) | {"step": context.step, "records": context.residuals is not None}
        if self.factory.check is not None:
            self.factory.check(options, context.size)
        results = {path: leaf.clone() for path, leaf in tree.items() if not leaf.numel()}  # they are in no bucket
        ordered = sort_leaves(tree) if context.call.custom.sorts_leaves else tree
        one_rank = {path: leaf[0] for path, leaf in ordered.items()}
        wire = self._pack_small_leaves(context)
        for spec in wire.buckets(one_rank, self._find_alone_size(context), context.call.links.streamed):
            results |= self._reduce_bucket({path: tree[path] for path in spec.paths}, spec, context, options)
        return {path: results[path] for path in tree}, state

    def _reduce_bucket(self, leaves: Leaves, spec: BucketSpec, context: Context, options: dict[str, Any]) -> Leaves:
        """Reduce one bucket by the reducer's formula, with the padding and the codec that real ranks would use."""
        like, residuals = leaves[spec.paths[0]], context.residuals
        axis = context.axis(self.axis, self.name)
        plan = find_bucket_plan(spec, like, context, axis, self.name, self._choose_padding(context))
        padding, comm = plan.padding, make_comm(plan, like.device, context)
        split = partial(torch.split, split_size_or_sections=spec.sizes, dim=-1) if padding is None else padding.split

        # The bucket has a row for each rank. A formula replaces the rows with their compression errors.
        width = plan.numel
        rows = allocate(context.size * width, comm.dtype, like.device).view(context.size, -1)
        if padding is not None:
            rows.zero_()
        columns = dict(zip(spec.paths, split(rows), strict=True))
        may_wait = residuals is not None and residuals.may_wait
        waiting = torch.zeros_like(rows) if may_wait and lets_residuals_wait(context.codec) else None
        waiting_columns = {} if waiting is None else dict(zip(spec.paths, split(waiting), strict=True))
        _fill_columns(columns, leaves, residuals, waiting_columns)
        if padding is not None:
            padding.fill_gaps(rows)

        formula: Any = self.factory.formula
        if comm.plain:
            result = formula.plain(rows, options)
            rows.zero_()
        else:
            result = formula.encoded(rows, comm, options | {"waiting": waiting})
        if waiting is not None:
            rows.add_(waiting)
        result = _narrow_result(result, rows, like.dtype, context)

        if residuals is not None and like.is_floating_point():
            residuals.drop((path, errors.contiguous().view_as(leaves[path])) for path, errors in columns.items())
        return {
            path: _spread(part.to(like.dtype), context.size, part.shape[-1:]).view_as(leaves[path])
            for path, part in zip(spec.paths, split(result), strict=True)
        }


def _fill_columns(columns: Leaves, leaves: Leaves, residuals: Residuals | None, waiting: Leaves) -> None:
    """Write each leaf plus its residual, if it has one, into its `columns` of a bucket.

    The part of a residual that waits is written to its columns in `waiting`, if it has any; see `lets_residuals_wait`.
    """
    for path, place in columns.items():
        leaf = leaves[path].reshape(len(place), -1)
        if residuals is None or path not in residuals.owed:
            place.copy_(leaf)
            continue
        residual = residuals.owed.pop(path).reshape(len(place), -1)
        if path in waiting:
            residual, rest = split_residual(leaf, residual)
            waiting[path].copy_(rest)
        torch.add(leaf, residual, out=place)


def _narrow_result(result: Tensor, errors: Tensor, dtype: torch.dtype, context: Context) -> Tensor:
    """Round a bucket's `result` to the `dtype` of its leaves, where `Bucket.unpack_leaves` does more than a cast."""
    if context.residuals is not None and context.residuals.records_rounding and dtype in HALVES:
        rounded = cast_saturating(result, dtype)
        errors += result - rounded
        return rounded
    if context.codec is not None and dtype in SATURATED:  # the codec's error can put a mean out of range
        return cast_saturating(result, dtype)
    return result


def _spread(x: Tensor, ranks: int, shape: torch.Size) -> Tensor:
    """Return `x` as a contiguous tensor of shape ``(ranks, *shape)``, copying it to all ranks if it has no rank dim."""
    if x.ndim > len(shape):
        return x.contiguous()
    return allocate(ranks * x.numel(), x.dtype, x.device).view(ranks, *shape).copy_(x)


class _StoringFeedback(ErrorFeedback):
    """Error feedback with compressed residuals, batched over virtual ranks. Each residual is encoded separately."""

    name = ErrorFeedback.name

    def _decay_residuals(self, residuals: Leaves, grads: Leaves) -> Leaves:
        return Waiting(residuals, lambda path, stored: _map_ranks(unpack_residual, stored, grads[path]) * self.decay)

    def _compute_residual(self, g: Tensor, stored: Tensor, error: Tensor) -> Tensor:
        return _map_ranks(super()._compute_residual, g, stored, error)


class _BatchedTiles(Tiles):
    name = Tiles.name

    def there(self, leaf: Tensor) -> Tensor:
        return _map_ranks(super().there, leaf)

    def back(self, mapped: Tensor, like: Tensor) -> Tensor:
        return _map_ranks(super().back, mapped, like)


def _map_ranks(function: Callable[..., Tensor], *tensors: Tensor) -> Tensor:
    return torch.stack([function(*row) for row in split_batch(tensors)])


def split_batch(tensors: Sequence[Tensor]) -> Iterator[tuple[Tensor, ...]]:
    """Unbind `tensors` together along dim 0. Encoded uint8 payloads are copied, so that their scales are aligned."""
    rows_by_tensor = (map(torch.clone, x) if x.dtype == torch.uint8 else x for x in tensors)
    return zip(*rows_by_tensor, strict=True)


class _BatchedLowRank(LowRank):
    """`low_rank` batched over virtual ranks. They share P and Q, which are orthonormalized and multiplied only once."""

    name = LowRank.name

    async def update(self, inner: Pipeline, tree: Leaves, state: State, context: Context) -> tuple[Leaves, State]:
        residuals, n = context.residuals, context.size
        sums = tree if residuals is None else residuals.added(tree)
        sizes = {path: size[:-1] for path, leaf in sums.items() if (size := self._find_factor_sizes(leaf[0]))}
        matrices = {path: sums[path].to(wide_dtype(sums[path].dtype)).view(n, *size) for path, size in sizes.items()}
        multiply = _project_by_rank if _encodes_factors(inner, context) else project

        # The two rounds of `LowRank.update`. All ranks get the same means, so those of rank 0 are used.
        first = await reduce_payload(inner, sums | multiply(matrices, state["basis"]), (), context)
        out = first.means
        ps = orthonormal({path: out[path][0] for path in matrices})
        own_ps = {path: p.expand(n, *p.shape) for path, p in ps.items()}
        own_qs = multiply(matrices, own_ps, transposed=True)
        q_context = context.replace(wire=context.wire.replace(draw=f"{context.wire.draw}Q of "))
        second = await reduce_payload(inner, own_qs, (), q_context)
        qs = {path: q[0] for path, q in second.means.items()}

        left, right = self._round_factors(ps, qs)
        if residuals is not None:
            self._record_dense_errors(residuals, first.errors, matrices)
        for path, matrix in matrices.items():
            leaf, result = tree[path], torch.empty_like(matrix[0])
            write_outer(left[path], right[path], result)
            out[path] = _spread(result.to(leaf.dtype), n, result.shape).view_as(leaf)
            if residuals is not None:
                error = torch.empty_like(leaf) if sums[path] is leaf else sums[path]  # the caller's leaf must be kept
                sent_q = second.subtract_error(path, own_qs[path])
                # The ranks are treated as further matrices of a stack.
                subtract_outer(matrix.flatten(0, -3), own_ps[path].flatten(0, -3), sent_q.flatten(0, -3), error)
                residuals.drop([(path, error)])
        bases = {path: _spread(basis, n, basis.shape) for path, basis in orthonormal(qs).items()}
        return out, state | {"basis": state["basis"] | bases}


def _encodes_factors(inner: Pipeline, context: Context) -> bool:
    """Return whether P and Q are rounded on their way, by a codec or by a narrow dtype on the wire."""
    return context.codec is not None or bool(context.wire.dtypes) or any(stage.loses for stage in inner.all_stages())


def _project_by_rank(matrices: Leaves, bases: Leaves, *, transposed: bool = False) -> Leaves:
    """Like `project`, but rank by rank. A batched product has other last bits, which can change a codec's codes."""

    def project_one(matrix: Tensor, basis: Tensor) -> Tensor:
        return project({"": matrix}, {"": basis}, transposed=transposed)[""]

    return {path: _map_ranks(project_one, matrix, bases[path]) for path, matrix in matrices.items()}
