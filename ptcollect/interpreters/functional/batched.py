"""Rewrite a lossy pipeline for leaves whose first dim is the virtual rank.

Error feedback treats each element alone, so it runs unchanged on such leaves. The other stages are replaced.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.cast import SATURATED, cast_saturating
from ptcollect.foundation.leaves.dtypes import has_fractions, wide_dtype
from ptcollect.foundation.leaves.tree import Leaves, sort_leaves
from ptcollect.foundation.state.layout import StageStates, State
from ptcollect.kernels.pool import allocate
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.bucket_io import HALVES
from ptcollect.stages.comm.buckets import comm_for
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.residual import Residuals
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.transform import Setting
from ptcollect.transforms.error_feedback import ErrorFeedback
from ptcollect.transforms.low_rank import LowRank
from ptcollect.transforms.orthonormal import orthonormal, round_factors, unit_columns, write_outer
from ptcollect.transforms.stored_residuals import Waiting, unpack_residual
from ptcollect.transforms.thin_products import project, subtract_outer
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
        residuals, n, alone = context.residuals, context.size, self._find_alone_size(context)
        formula: Any = self.factory.formula
        options = dict(self.options) | {"step": context.step, "records": residuals is not None}
        if self.factory.check is not None:
            self.factory.check(options, n)
        results = {path: leaf.clone() for path, leaf in tree.items() if not leaf.numel()}
        pad = self._choose_padding(context)
        ordered = sort_leaves(tree) if context.call.custom.sorts_leaves else tree
        for spec in context.wire.buckets(
            {path: leaf[0] for path, leaf in ordered.items()}, alone, context.call.links.streamed
        ):
            like = tree[spec.paths[0]]
            padding = pad(spec.sizes, spec.chunk) if pad is not None and has_fractions(like) else None
            inside = comm_for(spec, like, context, self.axis, self.name, padding)
            split = (
                partial(torch.split, split_size_or_sections=spec.sizes, dim=-1) if padding is None else padding.split
            )
            rows = allocate(n * (padding.numel if padding else sum(spec.sizes)), inside.dtype, like.device).view(n, -1)
            places = dict(zip(spec.paths, split(rows.zero_() if padding else rows), strict=True))
            for path, place in places.items():
                if residuals is not None and path in residuals.owed:
                    torch.add(tree[path].reshape(n, -1), residuals.owed.pop(path).reshape(n, -1), out=place)
                else:
                    place.copy_(tree[path].reshape(n, -1))
            if padding is not None:
                padding.fill_gaps(rows)
            if inside.plain:
                result = formula.plain(rows, options)
                rows.zero_()
            else:
                result = formula.encoded(rows, inside, options)
            if residuals is not None and residuals.records_rounding and like.dtype in HALVES:
                wide, result = result, cast_saturating(result, like.dtype)
                rows += wide - result
            elif context.codec is not None and like.dtype in SATURATED:
                result = cast_saturating(result, like.dtype)
            for path, part in zip(spec.paths, split(result), strict=True):
                results[path] = _spread(part.to(like.dtype), n, part.shape[-1:]).view_as(tree[path])
            if residuals is not None and like.is_floating_point():
                residuals.drop((path, place.contiguous().view_as(tree[path])) for path, place in places.items())
        return {path: results[path] for path in tree}, state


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
    return zip(*(map(torch.clone, x) if x.dtype == torch.uint8 else x for x in tensors), strict=True)


class _BatchedLowRank(LowRank):
    """`low_rank` batched over virtual ranks. They share P and Q, which are orthonormalized and multiplied only once."""

    name = LowRank.name

    async def update(self, inner: Pipeline, tree: Leaves, state: State, context: Context) -> tuple[Leaves, State]:
        residuals, lost_p, lost_q, n = context.residuals, Residuals(), Residuals(), context.size
        sums = tree if residuals is None else residuals.added(tree)
        sizes = {path: size[:-1] for path, leaf in sums.items() if (size := self._find_factor_sizes(leaf[0]))}
        matrices = {path: sums[path].to(wide_dtype(sums[path].dtype)).view(n, *size) for path, size in sizes.items()}
        is_encoded = context.codec is not None or bool(context.wire.dtypes) or any(s.loses for s in inner.all_stages())

        def multiply(bases: Leaves, *, transposed: bool = False) -> Leaves:
            def on_rank(matrix: Tensor, basis: Tensor) -> Tensor:
                return project({"": matrix}, {"": basis}, transposed=transposed)[""]

            if is_encoded:  # a batched product has other last bits, which a codec can turn into another level
                return {path: _map_ranks(on_rank, matrix, bases[path]) for path, matrix in matrices.items()}
            return project(matrices, bases, transposed=transposed)

        inside = context.replace(residuals=residuals and lost_p)
        out, _ = await inner.apply(sums | multiply(state["basis"]), (), inside)
        ps = orthonormal({path: out[path][0] for path in matrices})
        own_ps = {path: p.expand(n, *p.shape) for path, p in ps.items()}
        own_qs = multiply(own_ps, transposed=True)
        inside = context.replace(
            residuals=residuals and lost_q, wire=replace(context.wire, draw=f"{context.wire.draw}Q of ")
        )
        qs = {path: q[0] for path, q in (await inner.apply(own_qs, (), inside))[0].items()}

        left = round_factors(ps)
        right = round_factors(qs if self.update_ == "product" else {path: unit_columns(q) for path, q in qs.items()})
        for path, matrix in matrices.items():
            leaf, result = tree[path], torch.empty_like(matrix[0])
            write_outer(left[path], right[path], result)
            out[path] = _spread(result.to(leaf.dtype), n, result.shape).view_as(leaf)
            if residuals is not None:
                lost = lost_p.dropped[path] = torch.empty_like(leaf) if sums[path] is leaf else sums[path]
                factors = matrix, own_ps[path], own_qs[path] - lost_q.dropped[path]
                matrix_rows, p, q = (each.flatten(0, -3) for each in factors)
                subtract_outer(matrix_rows, p, q, lost)
        if residuals is not None:
            residuals.drop(lost_p.dropped.items())
            residuals.resized.update(matrices if self.update_ == "orthonormal" else ())
        bases = {path: _spread(basis, n, basis.shape) for path, basis in orthonormal(qs).items()}
        return out, state | {"basis": state["basis"] | bases}
