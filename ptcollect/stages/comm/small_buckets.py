"""The buckets that a reducer makes by itself, without `bucketize`: those of Python numbers, or of all small leaves.

Nobody has asked for them, so they must not restrict the devices: on gloo, a leaf may be on the CPU on one rank and on a
GPU on another. They therefore depend only on the backend that sends each leaf, which the consistency check compares.
"""

from __future__ import annotations

import operator

import torch
from torch import Tensor

from ptcollect.foundation.caches import cache_by_leaves
from ptcollect.foundation.leaves.dtypes import fresh_copy
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.stages.comm.wire import BucketSpec, Streamed, Wire

# In elements, so that a stage which converts the leaves does not change their buckets.
_MAX_LEAF = 1 << 16  # copying a larger leaf costs about as much as sending it alone
_MAX_BUCKET = 1 << 21

_get_dtype, _get_device = operator.attrgetter("dtype"), operator.attrgetter("device")


def plan_small_buckets(
    tree: Leaves, alone: int | None, streamed: Streamed, *, among: frozenset[str] | None = None
) -> tuple[BucketSpec, ...]:
    """Pack the small leaves of each dtype and backend, or only those `among` some paths. It is a `Wire.bucketize`."""
    leaves = tree.values()
    numels = map(Tensor.numel, leaves)
    dtypes = map(_get_dtype, leaves)
    devices = map(_get_device, leaves)
    kinds = tuple(zip(numels, dtypes, devices, strict=True))
    return _plan_buckets(tuple(tree), kinds, streamed, among)


def move_into_buckets(tree: Leaves, wire: Wire, streamed: Streamed) -> Leaves:
    """Return a copy of each leaf of `tree` that is not on the device of its bucket's first leaf, on that device."""
    if len(set(map(_get_device, tree.values()))) < 2:
        return {}
    firsts = {path: tree[spec.paths[0]] for spec in wire.buckets(tree, None, streamed) for path in spec.paths}
    return {path: tree[path].to(first.device) for path, first in firsts.items() if tree[path].device != first.device}


def copy_out_of_buckets(results: Leaves, inputs: Leaves) -> Leaves:
    """Return copies of the small `results` that are not `inputs`. A view would keep and pickle its whole bucket."""
    return {path: fresh_copy(x) for path, x in results.items() if x.numel() <= _MAX_LEAF and x is not inputs[path]}


@cache_by_leaves(0)
def _plan_buckets(
    paths: tuple[str, ...],
    kinds: tuple[tuple[int, torch.dtype, torch.device], ...],
    streamed: Streamed,
    among: frozenset[str] | None,
) -> tuple[BucketSpec, ...]:
    """Fill buckets in the order of `paths`. The leaves of one bucket, planned alone, give that bucket again."""
    buckets: list[dict[str, int]] = []
    open_buckets: dict[tuple[torch.dtype, str], tuple[dict[str, int], int]] = {}
    streamed_types = {"meta", *(device_type for _, device_type in streamed)}  # a meta tensor cannot be moved
    for path, (numel, dtype, device) in zip(paths, kinds, strict=True):
        if numel == 0:
            continue  # nothing to send
        size = numel * (2 if dtype.is_complex else 1)
        is_packed = size <= _MAX_LEAF and (among is None or path in among)
        if not is_packed:
            buckets.append({path: size})
            continue
        backend = device.type if device.type in streamed_types else "host"
        bucket, used = open_buckets.get((dtype, backend), ({}, _MAX_BUCKET))
        if used + size > _MAX_BUCKET:
            bucket, used = {}, 0
            buckets.append(bucket)
        bucket[path] = size
        open_buckets[dtype, backend] = bucket, used + size
    return tuple([BucketSpec.over(list(bucket.items())) for bucket in buckets])
