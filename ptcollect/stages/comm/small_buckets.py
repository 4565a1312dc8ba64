"""The buckets that a reducer makes by itself, without `bucketize`: those of Python numbers, or of all small leaves."""

from __future__ import annotations

import functools
import operator

import torch
from torch import Tensor

from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.stages.comm.wire import BucketSpec, Streamed

# In elements, so that a stage which converts the leaves does not change their buckets.
_MAX_LEAF = 1 << 16  # copying a larger leaf costs about as much as sending it alone
_MAX_BUCKET = 1 << 21

_get_dtype, _get_device = operator.attrgetter("dtype"), operator.attrgetter("device")


def plan_small_buckets(
    tree: Leaves, alone: int | None, streamed: Streamed, *, among: frozenset[str] | None = None
) -> tuple[BucketSpec, ...]:
    """Pack the small leaves of each dtype and device, or only those `among` some paths. It is a `Wire.bucketize`."""
    leaves = tree.values()
    kinds = tuple(zip(map(Tensor.numel, leaves), map(_get_dtype, leaves), map(_get_device, leaves), strict=True))
    return _plan_buckets(tuple(tree), kinds, among)


@functools.lru_cache(maxsize=256)
def _plan_buckets(
    paths: tuple[str, ...], kinds: tuple[tuple[int, torch.dtype, torch.device], ...], among: frozenset[str] | None
) -> tuple[BucketSpec, ...]:
    """Fill buckets in the order of `paths`. The leaves of one bucket, planned alone, give that bucket again."""
    buckets: list[dict[str, int]] = []
    open_buckets: dict[tuple[torch.dtype, torch.device], tuple[dict[str, int], int]] = {}
    for path, (numel, dtype, device) in zip(paths, kinds, strict=True):
        if numel == 0:
            continue  # nothing to send
        size = numel * (2 if dtype.is_complex else 1)
        is_packed = size <= _MAX_LEAF and (among is None or path in among)
        if not is_packed:
            buckets.append({path: size})
            continue
        bucket, used = open_buckets.get((dtype, device), ({}, _MAX_BUCKET))
        if used + size > _MAX_BUCKET:
            bucket, used = {}, 0
            buckets.append(bucket)
        bucket[path] = size
        open_buckets[dtype, device] = bucket, used + size
    return tuple([BucketSpec.over(list(bucket.items())) for bucket in buckets])
