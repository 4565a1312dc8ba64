"""Decides how a bucket is sent: its padding, its codec, and the dtype of its sum.

A plan follows from a frozen layout, so a warm step only looks it up. It holds no tensor and no `Comm`. What changes
from step to step, such as the leaves, the residuals and the loss scale, is not part of the layout.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.codecs.codec import Codec
from ptcollect.codecs.padding import Padding, confine_codec, plan_padding
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.caches import LEAF_BYTES, cache_by_size
from ptcollect.foundation.leaves.dtypes import accumulation_dtype
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.requests import About, Level
from ptcollect.stages.comm.wire import BucketSpec


class PaddingRule(NamedTuple):
    """The arguments of `plan_padding` that are the same for all buckets of a stage."""

    codecs: tuple[Codec | None, ...]
    parts: int


class BucketLayout(NamedTuple):
    """All that decides how a bucket is sent."""

    stage: str
    axis: AxisName
    subgroup: tuple[int, ...]
    level: Level | None
    label: str
    sizes: tuple[int, ...]
    chunk: int | None
    leaf_dtype: torch.dtype
    wire_dtype: torch.dtype | None
    """The entry of `Wire.dtypes`, if there is one."""
    codec: Codec | None
    unit: int | None
    """See `Wire.unit`."""
    padding_rule: PaddingRule | None


class BucketPlan(NamedTuple):
    """How all buckets with one layout are sent."""

    about: About
    codec: Codec
    """Without a loss scale."""
    dtype: torch.dtype
    """The dtype in which the leaves are summed."""
    padding: Padding | None
    sizes: Sequence[int]
    """The number of real elements in each leaf and in each run of padding."""
    numel: int


def find_bucket_plan(
    bucket: BucketSpec, like: Tensor, context: Context, axis: AxisName, stage: str, rule: PaddingRule | None = None
) -> BucketPlan:
    """Return the plan with which `stage` sends `bucket` along `axis`, a key of ``context.axes``.

    The leaves have the dtype of `like`, and `rule` pads them.
    """
    wire = context.wire
    layout = BucketLayout(
        stage,
        axis,
        context.subgroups.get(axis, ()),
        context._level,
        bucket.label,
        tuple(bucket.sizes),
        bucket.chunk,
        like.dtype,
        wire.dtypes.get(bucket.paths[0]),
        wire.codec,
        wire.unit,
        rule,
    )
    for codec in (wire.codec, *(rule.codecs if rule else ())):
        if codec is not None and not codec._is_cacheable:
            return plan_bucket.__wrapped__(layout)
    return plan_bucket(layout)


@cache_by_size(lambda _, layout: LEAF_BYTES * len(layout.sizes))
def plan_bucket(layout: BucketLayout) -> BucketPlan:
    """Choose the padding and the codec for `layout`.

    Raises:
        PipelineError: the leaves have no mean, or would share a scale that their codec does not let them share.
    """
    about = About(layout.axis, layout.stage, layout.label, layout.subgroup, layout.level)
    dtype = accumulation_dtype(layout.leaf_dtype, layout.label)
    if not dtype.is_floating_point:  # integers are sent exactly, as the int64 in which they are summed
        return BucketPlan(about, Cast(dtype), dtype, None, layout.sizes, sum(layout.sizes))

    rule, padding = layout.padding_rule, None
    if rule is not None:
        padding = plan_padding(rule.codecs, layout.sizes, layout.chunk, parts=rule.parts)
    sizes = layout.sizes if padding is None else padding.lengths
    codec = _choose_codec(layout, padding)
    return BucketPlan(about, codec, dtype, padding, sizes, sum(sizes))


def _choose_codec(layout: BucketLayout, padding: Padding | None) -> Codec:
    codec = layout.codec
    if codec is None:
        return Cast(layout.wire_dtype or layout.leaf_dtype.to_real())
    if layout.chunk is not None:
        codec = codec.limit_chunk(layout.chunk)
    unit = layout.unit if padding is None else padding.unit
    return codec if unit is None else confine_codec(codec, unit)
