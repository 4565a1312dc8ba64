"""Computes the results of reducers directly, without messages, on tensors whose first dim is the virtual rank."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor

from ptcollect.errors import TreeMismatchError
from ptcollect.foundation.leaves.dtypes import accumulation_dtype
from ptcollect.reducers.all_gather import GATHERED_MEAN
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.reducers.factory import Reducer
from ptcollect.reducers.formulas import Formula, combine_rows
from ptcollect.reducers.reducer import reducer
from ptcollect.reducers.ring import ring_reduce
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.compress import Compress
from ptcollect.transforms.shard import Shard


def is_elementwise(pipeline: Pipeline) -> bool:
    """Return whether, without a codec, each element of the result depends on that element of the inputs alone."""
    return all(
        isinstance(stage, Shard) or (isinstance(stage, Reducer) and stage.has_formula)
        for stage in pipeline.all_stages()
    )


def reduce_stacked(pipeline: Pipeline, path: str, leaf: Tensor, context: Context) -> Tensor:
    """Return the result of an elementwise `pipeline`, up to rounding, on a `leaf` whose first dim is the rank."""
    real = torch.view_as_real(leaf.resolve_conj()) if leaf.is_complex() else leaf
    values = real if pipeline.copies else real.to(accumulation_dtype(leaf.dtype, path))
    values = values.resolve_neg().reshape(*(axis.size for axis in context.axes.values()), real[0].numel())
    sums = any(each.result == "sum" for each in pipeline.reducers())
    for stage in pipeline.all_stages():
        step: Any = ring_reduce("sum" if sums else "mean", axis=stage.axis) if isinstance(stage, Shard) else stage
        values = _reduce_along_axis(step, values, context)
    result = values.to(real.dtype).contiguous().view(real.shape)
    return torch.view_as_complex(result) if leaf.is_complex() else result


def _reduce_along_axis(stage: Reducer, values: Tensor, context: Context) -> Tensor:
    options, dim = dict(stage.options), list(context.axes).index(context.axis(stage.axis, stage.name))
    if stage.factory.check is not None:
        stage.factory.check(options, values.shape[dim])
    if values.shape[dim] == 1 or not values.numel():
        return values.clone()
    moved = values.movedim(dim, 0)
    result = cast("Formula", stage.factory.formula).plain(moved.flatten(1), options | {"step": context.step})
    return result.view(-1, *moved.shape[1:]).expand_as(moved).movedim(0, dim)


def compare_stacked(stage: Pipeline, leaves: Mapping[str, Tensor], context: Context) -> None:
    """Raise a TreeMismatchError if ranks differ in a leaf that `stage`, a `SameEverywhere`, compares."""
    sizes = [axis.size for axis in context.axes.values()]
    for axis, paths in stage.sent(frozenset(leaves), context).items():
        for path in sorted(paths & leaves.keys()):
            rows = torch.unflatten(leaves[path], 0, sizes).movedim(list(context.axes).index(axis), 0)
            if not torch.allclose(rows, rows[0], rtol=0, atol=0, equal_nan=True):
                raise TreeMismatchError(
                    f"the replicas differ in {path!r}; pass the same parameters to init() on all ranks"
                )


@reducer(pointwise=True)
async def average_once(x: Tensor, comm: Comm) -> Tensor:
    """Compute the same mean as `all_gather_avg`, more cheaply, for the simulator.

    Each rank decodes only its own tensor before an all-reduce, so n ranks need n decodings instead of n squared.
    """
    decoded = comm.decode(comm.encode(x))
    scaled = decoded * partial_scale(x.dtype, comm.size) if x.is_floating_point() else decoded
    return finish_mean(await comm.all_reduce(scaled), comm.size)


def simplify(pipeline: Pipeline, *, compressed: bool) -> Pipeline:
    """Return `pipeline` with its reducers replaced by the cheaper `average_once` wherever the result is the same.

    Reducers that compress partial sums again are kept.
    """
    if isinstance(pipeline, Reducer):
        formula = pipeline.factory.formula
        is_mean = formula is not None and formula.plain is combine_rows and pipeline.result == "mean"
        is_same = formula is GATHERED_MEAN or (is_mean and not compressed)
        return average_once(axis=pipeline.axis) if is_same else pipeline
    stage = pipeline.wrapper or pipeline
    if not stage.is_builtin:  # it may choose a codec
        return pipeline
    compressed = compressed or isinstance(stage, Compress)
    children = tuple(simplify(child, compressed=compressed) for child in pipeline.children())
    return pipeline if children == pipeline.children() else pipeline.with_children(children)
