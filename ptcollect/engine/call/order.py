"""The orders in which the scheduler waits for requests, and which of them is safe for a pipeline during backward.

"Premises of the orders" in docs/design.md lists what each order relies on, and how that is ensured.
"""

from __future__ import annotations

import enum

from ptcollect.codecs.cast import Cast
from ptcollect.engine.call.endpoint import Endpoint
from ptcollect.engine.call.mismatches import may_use_buckets
from ptcollect.foundation.axis_names import AxisName
from ptcollect.reducers.average import MAX_RING_RANKS
from ptcollect.stages.comm.window import LONG_ROUND_TRIP
from ptcollect.stages.decorator import FunctionTransform
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.compress import Compress


class Order(enum.Enum):
    """The policy by which the scheduler chooses which pending request to wait for next."""

    OLDEST_FIRST = enum.auto()
    TRANSFERS_FIRST = enum.auto()
    """The oldest transfer, before any wait for backward. Where waiting only orders streams, all rounds of a bucket are
    then launched at once; elsewhere, a bucket is sent while backward computes the next. Only a transfer that
    `overlaps_next` lets the next bucket start first, and is waited for after that one's first launch. This too is a
    function of the program alone, but all ranks must use it."""
    BY_LEVEL = enum.auto()
    """A transfer without a level counts as one between nodes, so that the rule for two levels applies to all."""
    BY_TAG = enum.auto()
    """The oldest transfer too, but tasks whose gradients have arrived come first. Only this order depends on timing."""


def choose_order(pipeline: Pipeline, endpoint: Endpoint) -> Order:
    """Return the order for the buckets of `pipeline` during backward, on a transport that matches messages by tag."""
    if len(endpoint.axes) != 1 or not pipeline._traits.same_peers:
        return Order.OLDEST_FIRST
    (axis,) = endpoint.axes
    has_same_peers = pipeline._traits.same_peers is True or not _may_change_peers(pipeline, endpoint, axis)
    needs_fixed_order = pipeline._traits.has_custom_code and _calls_function_by_bucket(pipeline)
    if has_same_peers and not needs_fixed_order:
        return Order.BY_TAG
    if pipeline._traits.has_symmetric_requests:
        return Order.BY_LEVEL
    # `TRANSFERS_FIRST` has two tasks in flight, which would leave the link idle if latency dominates.
    is_long = endpoint.round_trips.get(axis, 0.0) >= LONG_ROUND_TRIP
    return Order.TRANSFERS_FIRST if may_use_buckets(pipeline) and not is_long else Order.OLDEST_FIRST


def _calls_function_by_bucket(pipeline: Pipeline) -> bool:
    """Return whether a function under `@transform` runs for each bucket during backward.

    It may block in a collective of its own, or draw from a generator, so all ranks must call it in the same order.
    """
    return any(isinstance(part.wrapper, FunctionTransform) for part in pipeline._traits.early_parts)


def _may_change_peers(pipeline: Pipeline, endpoint: Endpoint, axis: AxisName) -> bool:
    """Return whether a stage that declares ``same_peers="on_one_node"`` may use several sets of peers along `axis`."""
    size = endpoint.axes[axis].size
    if size <= 2:
        return False
    if endpoint.find_nodes is not None and endpoint.find_nodes(axis).has_two_levels:
        return True
    return size <= MAX_RING_RANKS and _may_choose_by_size(pipeline, is_lossy=False)


def _may_choose_by_size(pipeline: Pipeline, *, is_lossy: bool) -> bool:
    """Return whether `average` may get uncompressed buckets, of which it sends only the large ones in a ring."""
    if pipeline.sends:
        return pipeline.same_peers == "on_one_node" and not is_lossy
    if isinstance(stage := pipeline.wrapper, Compress):
        is_wide_cast = isinstance(stage.codec, Cast) and stage.codec.dtype.itemsize >= 4
        is_lossy = not (stage.is_scheduled or is_wide_cast)
    elif stage is not None and not stage.is_builtin:  # it may replace the codec
        is_lossy = False
    return any(_may_choose_by_size(child, is_lossy=is_lossy) for child in pipeline.children())
