"""Sends the Python numbers of a call together under a bare reducer, where that changes no bit of their results."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import replace
from functools import partial

import torch

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.wire import BucketSpec, Streamed, Wire
from ptcollect.stages.pipeline import Pipeline

_FIXED_ORDER = ("average", "all_to_all_avg", "all_gather_avg", "gather_avg", "median_avg")
"""Reducers that combine the ranks in the same order for every element of a small bucket."""
_VARYING_ORDER = ("ring_reduce", "all_reduce", "auto_reduce")
"""Those whose order depends on the position or the size. It does not matter for ints, or between two ranks."""
_MAX_NUMBERS = 4096  # in a bucket; `average` takes a ring for large ones


def bucket_numbers(pipeline: Pipeline, numbers: Collection[str], context: Context) -> Wire:
    """Return the wire of `context`, with buckets for the leaves `numbers` if `pipeline` allows it."""
    if not isinstance(pipeline, Reducer) or pipeline.runs_user_code:
        return context.wire
    is_ordered = pipeline.selects or pipeline.name in _FIXED_ORDER
    if not is_ordered and pipeline.name not in _VARYING_ORDER:
        return context.wire
    joins_floats = is_ordered or context.axes[context.axis(pipeline.axis, pipeline.name)].size == 2
    return replace(context.wire, bucketize=partial(_plan_buckets, numbers=numbers, joins_floats=joins_floats))


def _plan_buckets(
    tree: Leaves, alone: int | None, streamed: Streamed, *, numbers: Collection[str], joins_floats: bool
) -> list[BucketSpec]:
    others, by_dtype = dict(tree), defaultdict[torch.dtype, list[str]](list)
    for path in filter(tree.__contains__, numbers):
        if joins_floats or not tree[path].is_floating_point():
            by_dtype[others.pop(path).dtype].append(path)
    buckets = list(Wire().buckets(others, alone, streamed))
    for paths in by_dtype.values():
        for start in range(0, len(paths), _MAX_NUMBERS):
            bucket = tuple(paths[start : start + _MAX_NUMBERS])
            buckets.append(BucketSpec(bucket[0], bucket, [1] * len(bucket)))
    return buckets
