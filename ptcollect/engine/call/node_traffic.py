"""Counts the bytes that a rank sends, in all and to other nodes, and those that an uncompressed mean would send."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Sequence

from ptcollect.engine.call.endpoint import Endpoint
from ptcollect.engine.call.metrics import Meter, Traffic, list_meters, lock
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.stages.comm.context import Context, locate_rank
from ptcollect.stages.comm.nodes import Nodes
from ptcollect.stages.comm.requests import Collective, Exchange, Request
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent, group_paths_by_axes


def record_request(
    request: Request[object], endpoint: Endpoint, axis: AxisName, meter: Meter | None, *, in_stream: bool
) -> None:
    """Count `request`, which carries payload. `in_stream` says whether a backend such as NCCL runs it."""
    # This runs for every message, and the lookup saves a call.
    rank, size = endpoint.axes[axis] if axis in endpoint.axes else locate_rank(endpoint.axes, axis)
    nodes = endpoint.nodes.get(axis)
    sent, remote = 0, math.nan if nodes is None else 0.0
    if isinstance(request, Exchange):
        local = () if nodes is None else nodes.list_within(rank)
        for peer in request.send:
            sent += (nbytes := request.send[peer].data.nbytes)
            remote += 0 if peer in local else nbytes
    elif isinstance(request, Collective):
        sent = request.sent_bytes
        if sent and nodes is not None:
            remote = sent * _compute_remote_share(nodes, rank, request.kind, request.ranks, in_stream)
    else:
        traffic = Traffic()
        traffic.count(request, rank, size)
        sent = traffic.bytes
        if sent and nodes is not None:
            remote = sent * _compute_remote_share(nodes, rank, "all_reduce", range(size), in_stream)
    with lock:
        for each in list_meters(meter):
            each.traffic.bytes += sent
            each.bytes_between_nodes += remote


@functools.lru_cache(maxsize=256)
def _compute_remote_share(nodes: Nodes, rank: int, kind: str, ranks: Sequence[int], in_stream: bool) -> float:
    """Return the fraction of a collective's bytes that leave the node, as the mean over the node's ranks."""
    size, local = len(ranks), set(nodes.list_within(rank)).intersection(ranks)
    if kind == "all_reduce" and not in_stream:  # gloo runs a ring in rank order
        return sum((each + 1) % size not in local for each in local) / len(local)
    share = (size - len(local)) / (size - 1)
    # NCCL does not report its routes. At best, each element leaves a node once, and not once for each of its ranks.
    return share / len(local) if in_stream and kind != "all_to_all" else share


def measure_dense_means(
    pipeline: Pipeline, leaves: Leaves, sent: Sent, context: Context
) -> dict[tuple[AxisName, ...], float]:
    """Return the bytes that a mean of `leaves` at every step since the last round would take in, by its mesh dims."""
    steps = 1
    may_have_local_steps = pipeline.works_on == "parameters" or pipeline._traits.has_custom_code
    while may_have_local_steps and steps <= context.step and pipeline.quiet(context.step - steps):
        steps += 1
    sizes = {path: leaf.nbytes for path, leaf in leaves.items()}
    if (twins := context.twins) is not None:
        sizes |= {path: sizes[path] // twins.size for path in twins.paths if path in sizes}
    if context.call.halved:
        sizes |= {path: sizes[path] // 2 for path in context.call.halved if path in sizes}
    if not pipeline.uneven:
        return {tuple(sent): steps * sum(sizes.values())}
    groups = group_paths_by_axes(sent, sizes, context.axes)
    return {axes: steps * sum([sizes[path] for path in paths]) for axes, paths in groups.items()}


def record_dense_mean(nbytes: float, endpoint: Endpoint, axes: Iterable[AxisName], meter: Meter | None) -> None:
    """Count this rank's share of an all-reduce of `nbytes` along `axes` that sums within each node first."""
    size = node_size = node_count = 1
    for axis in axes:
        size *= endpoint.axes[axis].size
        if axis in endpoint.nodes:
            node_size *= len(endpoint.nodes[axis].list_within(endpoint.axes[axis].rank))
            node_count *= len(endpoint.nodes[axis].ranks)
    with lock:
        for each in list_meters(meter):
            each.dense_bytes += 2 * nbytes * (size - 1) / size
            each.dense_bytes_between_nodes += 2 * nbytes * (node_count - 1) / (node_count * node_size)


def record_stock_mean(nbytes: float, rank: int, size: int, nodes: Nodes | None, meter: Meter) -> None:
    """Count a collective of torch's own that sends as much as the all-reduce of `record_dense_mean`."""
    with lock:
        for each in list_meters(meter):
            each.stock_bytes += 2 * nbytes * (size - 1) / size
            if nodes is not None:
                node_count, node_size = len(nodes.ranks), len(nodes.list_within(rank))
                each.stock_bytes_between_nodes += 2 * nbytes * (node_count - 1) / (node_count * node_size)
