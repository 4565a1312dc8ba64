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


def bucket_numbers(pipeline: Pipeline, numbers: Collection[str], wire: Wire) -> Wire:
    """Return a copy of the send settings `wire` that packs the Python scalars `numbers` into one bucket per dtype.

    `wire` is unchanged unless `pipeline` is a reducer that declares that it treats each element alone.
    """
    if not isinstance(pipeline, Reducer) or pipeline.gossips or pipeline.result == "unweighted":
        return wire
    factory = pipeline.factory
    if not (factory.pointwise or factory.on_chunks or factory.formula):
        return wire  # its result may depend on the buckets
    return replace(wire, bucketize=partial(_plan_buckets, numbers=numbers))


def _plan_buckets(tree: Leaves, alone: int | None, streamed: Streamed, *, numbers: Collection[str]) -> list[BucketSpec]:
    others, by_dtype = dict(tree), defaultdict[torch.dtype, list[str]](list)
    for path in filter(tree.__contains__, numbers):
        by_dtype[others.pop(path).dtype].append(path)
    buckets = [BucketSpec(paths[0], tuple(paths), [1] * len(paths)) for paths in by_dtype.values()]
    return [*Wire().buckets(others, alone, streamed), *buckets]
