"""Packs the Python scalars of a tree into shared buckets when the pipeline is a single reducer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import replace
from functools import partial

import torch

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.comm.wire import BucketSpec, Streamed, Wire
from ptcollect.stages.pipeline import Pipeline

_ELEMENTWISE = (
    "all_gather_avg",
    "all_reduce",
    "all_to_all_avg",
    "auto_reduce",
    "average",
    "gather_avg",
    "median_avg",
    "ring_reduce",
    "trimmed_mean",
)


def bucket_numbers(pipeline: Pipeline, numbers: Collection[str], wire: Wire) -> Wire:
    """Return a copy of the send settings `wire` that packs the Python scalars `numbers` into one bucket per dtype.

    `wire` is unchanged unless `pipeline` is a built-in, elementwise reducer.
    """
    if not isinstance(pipeline, Reducer) or pipeline.runs_user_code:
        return wire
    if not (pipeline.selects or pipeline.name in _ELEMENTWISE):
        return wire  # such as `capped_avg`, whose result depends on the buckets
    return replace(wire, bucketize=partial(_plan_buckets, numbers=numbers))


def _plan_buckets(tree: Leaves, alone: int | None, streamed: Streamed, *, numbers: Collection[str]) -> list[BucketSpec]:
    others, by_dtype = dict(tree), defaultdict[torch.dtype, list[str]](list)
    for path in filter(tree.__contains__, numbers):
        by_dtype[others.pop(path).dtype].append(path)
    buckets = [BucketSpec(paths[0], tuple(paths), [1] * len(paths)) for paths in by_dtype.values()]
    return [*Wire().buckets(others, alone, streamed), *buckets]
