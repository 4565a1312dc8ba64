"""The algorithms of `average` that make a fixed number of collectives for a bucket, whatever the number of ranks."""

from __future__ import annotations

from dataclasses import replace
from typing import cast

import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.codecs.stacks import fit_codec, get_row_unit, join_packets, split_packet, sum_packets
from ptcollect.comm.chunk import Chunk
from ptcollect.comm.comm import Comm
from ptcollect.comm.requests import Packet
from ptcollect.kernels.dispatch import try_write_sum
from ptcollect.kernels.hop import Hop
from ptcollect.kernels.pool import allocate
from ptcollect.kernels.row import Row
from ptcollect.leaves.dtypes import has_little_range
from ptcollect.reducers.averaging import finish_mean, partial_scale


async def reduce_natively(chunks: list[Chunk], comm: Comm) -> None:
    """Average a bucket, whose codec is a cast, by one all-reduce."""
    (x,), dtype = chunks, cast("Cast", comm.codec).dtype
    if dtype == comm.dtype:
        packet = x.hop(divisor=1 / partial_scale(dtype, comm.size))
        finish_mean(await comm.all_reduce(packet.data.view(dtype)), comm.size)
        x.store(packet)
        return

    # A narrow dtype gets what torch's fp16 hook gives it: a division by exactly n, and the whole loss scale. With a
    # loss scale, an overflow becomes Inf, so that the GradScaler backs off. Without one, it saturates.
    saturates = has_little_range(dtype) and comm._loss_scale == 1
    if has_little_range(dtype) and not saturates:
        x = replace(x, comm=comm.replace(codec=Cast(dtype, comm._loss_scale)))
    packet = x.hop(divisor=comm.size)
    values = packet.data.view(dtype)
    if saturates:
        values.add_(values, alpha=0)  # Inf becomes NaN, so any Inf in the sum is an overflow
    await comm.all_reduce(values)
    if saturates:
        values.nan_to_num_(torch.nan)
    x.store(packet)


def _count_rows(comm: Comm) -> tuple[int, int]:
    """Return the parts of a bucket, each of which one rank of a node sends, and the rows of a part."""
    nodes = comm._nodes
    return (nodes.smallest, len(nodes.ranks)) if nodes.has_two_levels else (1, comm.size)


def pad_to_rows(x: Chunk) -> list[Chunk]:
    """Return the bucket for `reduce_rows`: padded to equal rows, with a codec that encodes them all at once."""
    parts, rows = _count_rows(x.comm)
    codec, width = fit_codec(x.comm.codec, -(-x.numel // (parts * rows)))
    comm = x.comm.replace(codec=codec, allocate_packet=None, _piece_unit=parts * rows * get_row_unit(codec))
    return [replace(x, comm=comm).pad(parts * rows * width)]


async def reduce_rows(chunks: list[Chunk], comm: Comm) -> None:
    """Average a bucket of `pad_to_rows`. Each row has one owner, which sums its packets and encodes the mean."""
    (x,), (parts, rows), nodes = chunks, _count_rows(comm), comm._nodes
    width = x.numel // (parts * rows)
    if not nodes.has_two_levels:
        packets = await _average_rows(x.hop(), comm, tuple(range(rows)), start=x.source.start, scale=1.0)
        x.store_result(Packet(join_packets(comm.codec, packets, rows, width), x.numel))
        return

    within, between = comm.within_node, comm.between_nodes
    scale = partial_scale(comm.dtype, nodes.largest)
    # In a node that is larger than the smallest, the surplus ranks get parts of padding.
    part = await comm.reduce_scatter(_read_scaled(x, len(within) * rows * width, scale), among=within)
    if len(between) == rows:
        start = x.source.start + within.index(comm.rank) * rows * width
        packet = comm.hop(Hop(Row.over(part), comm.dtype, donated=True), at=start, scale=scale)
        del part
        packets = await _average_rows(packet, comm, between, start=start, scale=scale)
    else:
        packets = part.new_zeros(comm.codec.wire_bytes(rows * width), dtype=torch.uint8)
        for _ in range(2):  # every rank must make equally many requests
            await comm.all_gather(packets[:0], among=between)
    if comm.residual is not None:
        comm.residual.close(x.source.start, x.source.start + x.numel)
    packets = (await comm.all_gather(packets, among=within))[: parts * packets.numel()]
    x.store_result(Packet(join_packets(comm.codec, packets, parts * rows, width), x.numel))


def _read_scaled(x: Chunk, numel: int, scale: float) -> Tensor:
    """Return `scale` times the input with its carried residual, flat and padded to `numel` elements."""
    comm, x = x.comm, x.pad(numel)
    if comm.codec.fused_format is not None:
        flat = allocate(numel, comm.dtype, comm.device)
        if try_write_sum(comm.codec, Hop(x.source, comm.dtype, x.carried, divisor=1 / scale, out=Row.over(flat))):
            return flat
        del flat
    plain = comm.replace(codec=Cast(comm.dtype), residual=None)
    return replace(x, comm=plain).hop(divisor=1 / scale).data.view(comm.dtype)


async def _average_rows(packet: Packet, comm: Comm, owners: tuple[int, ...], *, start: int, scale: float) -> Tensor:
    """Return the encoded mean of each row of `packet`.

    Args:
        packet: a row for each of `owners`, which holds `scale` times the sum over the ranks that this one stands for.
        comm: its codec is fitted to the rows.
        owners: the ranks that take part.
        start: the position of the first row in the bucket.
        scale: see `packet`.
    """
    rows, width = len(owners), packet.numel // len(owners)
    received = await comm.all_to_all(split_packet(comm.codec, packet.data, rows, width), among=owners)
    alpha = partial_scale(comm.dtype, rows)
    comm._works("decode", packet.numel)
    total = sum_packets(comm.codec, received, rows, width, comm.dtype, alpha)
    hop = Hop(Row.over(total), comm.dtype, divisor=comm.size * scale * alpha, donated=True)
    mean = comm.hop(hop, at=start + owners.index(comm.rank) * width, scale=1 / comm.size)
    del received, total, hop
    return await comm.all_gather(mean.data, among=owners)
