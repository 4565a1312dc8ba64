"""Decides how a bucket is averaged in rows: their length, the ranks that exchange them, and the kernels.

A bucket has *parts* of equally long *rows*. In a hierarchical reduction, it has one part for each local rank that sends
between nodes, and each part has one row per node. Otherwise there is a single part, with one row per rank.

A plan follows from a frozen layout, so a warm step only looks it up. It holds numbers and bound kernels, and no tensor.
Whether a rank has kernels changes neither its messages nor its results.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

import torch

from ptcollect.codecs.codec import Codec
from ptcollect.codecs.stacks import fit_aligned, get_aligned_unit
from ptcollect.kernels.dispatch import bind_hop, can_stack, has_kernels
from ptcollect.kernels.hop import BoundHop, Format
from ptcollect.kernels.hop_layout import HopLayout, RowLayout, describe_new_packet, describe_new_row, describe_row
from ptcollect.reducers.averaging import partial_scale
from ptcollect.stages.comm.chunk import Chunk
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.nodes import Nodes

_MAX_PLANS = 4096


class RowPadding(NamedTuple):
    """The padding and the codec with which one launch encodes all rows of a bucket."""

    codec: Codec
    numel: int
    """The elements of the padded bucket."""
    piece_unit: int
    """See `Comm._piece_unit`."""


def find_row_padding(comm: Comm, numel: int) -> RowPadding:
    """Return the padding for a bucket of `numel` elements."""
    planner = _plan_padding if comm.codec._is_cacheable else _plan_padding.__wrapped__
    return planner(comm.codec, numel, comm._nodes, comm.size)


@functools.lru_cache(maxsize=_MAX_PLANS)
def _plan_padding(codec: Codec, numel: int, nodes: Nodes, size: int) -> RowPadding:
    count = math.prod(_count_rows(nodes, size))
    codec, width = fit_aligned(codec, -(-numel // count))
    piece_unit = count * get_aligned_unit(codec)
    if nodes.smallest < nodes.largest:  # only the last piece is padded for the sum within a node
        piece_unit *= math.lcm(*map(len, nodes.ranks))
    return RowPadding(codec, count * width, piece_unit)


def _count_rows(nodes: Nodes, size: int) -> tuple[int, int]:
    """Return the parts of a bucket, and the rows of a part."""
    return (nodes.smallest, len(nodes.ranks)) if nodes.has_two_levels else (1, size)


class Operands(NamedTuple):
    """The packet format and the leaves of a bucket for which a GPU has kernels."""

    form: Format
    source: RowLayout
    result: RowLayout
    gap: int
    """The unused bytes after each row that this rank encodes."""


class RowsLayout(NamedTuple):
    """All that decides how one rank averages a padded bucket, or a piece of one."""

    nodes: Nodes
    rank: int
    size: int
    dtype: torch.dtype
    numel: int
    operands: Operands | None


class Kernels(NamedTuple):
    """The kernels of a mean, in the order in which they run. A step without one looks for its own, or runs eagerly."""

    read: BoundHop | None = None
    """Copies the scaled leaves into a flat tensor, for the sum within a node."""
    encode_rows: BoundHop | None = None
    encode_mean: BoundHop | None = None
    decode: BoundHop | None = None


class RowsPlan(NamedTuple):
    """How one rank averages all buckets with one layout."""

    parts: int
    rows: int
    width: int
    within: tuple[int, ...]
    """The ranks that sum the bucket uncompressed; empty without two levels."""
    are_nodes_equal: bool
    node_scale: float
    """The factor on the inputs in a node's sum."""
    part: int
    """The part that this rank sends. A surplus rank of a larger node has none, and its index is `parts` or more."""
    elements: range
    """The elements of that part."""
    owners: tuple[int, ...]
    """The rank that averages each row of that part."""
    row: int
    """The row that this rank averages."""
    row_scale: float
    """The factor on the rows in their sum."""
    divisor: float
    """Turns that sum into the mean."""
    kernels: Kernels = Kernels()


def find_rows_plan(x: Chunk, nodes: Nodes, gap: int = 0) -> RowsPlan:
    """Return the plan for the padded chunk `x`, which the ranks of `nodes` average."""
    comm, operands = x.comm, None
    form = comm.codec.fused_format
    is_builtin_stack = can_stack(comm.codec, x.source) and comm.codec.is_builtin  # a subclass may change a hop
    if form is not None and is_builtin_stack and has_kernels(comm.device):
        source = describe_row(x.source)
        operands = Operands(form, source, source if x.result is x.source else describe_row(x.result), gap)
    return plan_rows(RowsLayout(nodes, comm.rank, comm.size, comm.dtype, x.source.numel, operands))


@functools.lru_cache(maxsize=_MAX_PLANS)
def plan_rows(layout: RowsLayout) -> RowsPlan:
    """Choose the ranks, the factors and the kernels for `layout`."""
    nodes, rank, dtype = layout.nodes, layout.rank, layout.dtype
    parts, rows = _count_rows(nodes, layout.size)
    width = layout.numel // (parts * rows)
    if nodes.has_two_levels:
        within, owners = nodes.list_within(rank), nodes.list_between(rank)
        part, node_scale = within.index(rank), partial_scale(dtype, nodes.largest)
    else:
        within, owners = (), tuple(range(rows))
        part, node_scale = 0, 1.0
    row_scale = partial_scale(dtype, rows)
    plan = RowsPlan(
        parts=parts,
        rows=rows,
        width=width,
        within=within,
        are_nodes_equal=nodes.smallest == nodes.largest,
        node_scale=node_scale,
        part=part,
        elements=range(layout.numel)[part * rows * width : (part + 1) * rows * width],
        owners=owners,
        row=owners.index(rank),
        row_scale=row_scale,
        divisor=layout.size * node_scale * row_scale,
    )
    # Nodes of unequal size pad and cut their sum, so its layout is not that of a new tensor.
    has_new_sums = plan.are_nodes_equal or not within
    if layout.operands is None or dtype != torch.float32 or not has_new_sums:
        return plan
    return plan._replace(kernels=_bind_kernels(plan, layout.operands))


def _bind_kernels(plan: RowsPlan, operands: Operands) -> Kernels:
    form, source, result, gap = operands
    if not source:
        return Kernels()
    _, device, numel, _ = source
    count = plan.parts * plan.rows
    whole = describe_new_row(device, numel)
    read = HopLayout(form, source, out=whole, divides=plan.node_scale != 1)
    part = describe_new_row(device, len(plan.elements)) if plan.within else source
    encode_rows = HopLayout(form, part, packets=plan.rows, gap=gap, encodes=True)
    encode_mean = HopLayout(form, describe_new_row(device, plan.width), encodes=True, divides=plan.divisor != 1)
    packets = describe_new_packet(device, count * form.count_bytes(plan.width))
    decode = HopLayout(form, result, out=result, received=packets, packets=count, reads_x=False)
    return Kernels(bind_hop(read), bind_hop(encode_rows), bind_hop(encode_mean), bind_hop(decode))
