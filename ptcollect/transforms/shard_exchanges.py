"""The reduce-scatter and the all-gather that the `shard` transform runs within a node, on a bucket or a piece.

On a GPU, each is one native collective if the shards are equal in size and the codec is a plain dtype cast. The result
is the same as with point-to-point messages.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.codecs.codec import Codec
from ptcollect.codecs.stacks import has_gpu_kernel, sum_packets
from ptcollect.kernels.row import Row
from ptcollect.reducers.all_to_all import gather_results, scatter_chunks, sum_in_rank_order
from ptcollect.reducers.averaging import split_among_ranks
from ptcollect.reducers.by_collectives import is_lossless
from ptcollect.stages.comm import chunk as pieces
from ptcollect.stages.comm.bucket_io import Bucket
from ptcollect.stages.comm.chunk import Chunk
from ptcollect.stages.comm.requests import Packet
from ptcollect.stages.comm.result_packets import ResultPackets, count_aligned_bytes

_MAX_NODES = 4  # for cutting a leaf: each piece costs the host a message for every node


async def scatter_shards(x: Chunk, scale: float) -> Tensor:
    """Reduce-scatter `x`: return this rank's shard, summed in rank order and multiplied by `scale`, a power of two."""
    comm = x.comm
    if not _can_use_collectives(x):
        return sum_in_rank_order(await scatter_chunks(split_among_ranks(x), comm), comm, scale=scale)
    received = await comm.all_to_all(x.hop().data)
    comm._works("decode", x.numel)
    if not comm.plain:
        return sum_packets(comm.codec, received, comm.size, x.numel // comm.size, comm.dtype, scale, in_order=True)
    first, *others = received.view(comm.dtype).chunk(comm.size)
    total = first * scale
    for shard in others:
        total.add_(shard, alpha=scale)
    return total


async def gather_shards(x: Chunk, own: Tensor, scale: float) -> None:
    """All-gather the ranks' reduced shards, and store them as the result of the bucket `x`.

    `own` is this rank's shard. Its compression error is divided by `scale` for error feedback; see `Comm.encode`.
    """
    comm = x.comm
    if not _can_use_collectives(x):
        chunks = split_among_ranks(x)
        await gather_results(chunks, chunks[comm.rank].encode_result(own, scale=scale), comm)
        return
    packet = comm.encode(own, at=comm.rank * own.numel(), scale=scale)
    request = comm.all_gather(packet.data)
    if comm.plain and (inbox := x.result.view(comm.dtype)) is not None:
        request.out = inbox.view(packet.data.dtype)
        await request
    else:
        x.store_result(Packet(await request, x.numel))


def offer_packets(x: Chunk, bucket: Bucket) -> ResultPackets | None:
    """Return a collector for the encoded result of this rank's shard, or None if the result must be sent decoded.

    The packets may replace the decoded values only if that changes no bit of the result or of the residual.
    """
    comm = x.comm
    if comm._wire.codec is not None or x.numel % comm.size or not comm.dtype.is_floating_point:
        return None
    # Decoding into bfloat16 leaves rounds as sending does, but only the shard's owner may record that error.
    is_bfloat16 = bucket.tensors[0].dtype == torch.bfloat16 and comm.codec == Cast(torch.bfloat16)
    if not (is_lossless(comm) or (is_bfloat16 and bucket.context.residuals is None)):
        return None
    numel = x.numel // comm.size
    return ResultPackets(numel, comm.size, comm.codec.wire_bytes(numel))


async def gather_packets(x: Chunk, packets: ResultPackets) -> None:
    """All-gather the ranks' encoded shards, and decode them as the result of the bucket `x`."""
    comm, codec = x.comm, packets.codec
    gathered = await comm.all_gather(packets.join(comm.device))
    x = x.with_comm(comm.replace(codec=codec))
    widths = packets.widths * comm.size
    if packets.is_stack:
        x.store_rows(gathered, len(widths))
        return
    start = offset = 0
    for width in widths:
        data = gathered[offset : offset + codec.wire_bytes(width)]
        x[start : start + width].store(Packet(data, width))
        start += width
        offset += count_aligned_bytes(codec, width)


def cut_leaf(x: Chunk, nodes: int, codec: Codec) -> list[Chunk]:
    """Return the pieces of the leaf `x`, which a ring or an all-to-all will reduce between `nodes` with `codec`.

    A piece holds a slice of every rank's part. Each element thus keeps its owner and its block, and no bit changes.
    """
    parts = x.comm.size * nodes
    if nodes > _MAX_NODES or x.numel % parts or not _can_use_collectives(x):
        return [x]
    width = pieces.STREAM_PIECE >> (parts - 1).bit_length()  # a power of two keeps the slices aligned
    windows = pieces.align_windows(x.numel // parts, width, codec)
    return [x._map_rows(partial(_slice_parts, parts=parts, window=window)) for window in windows]


def _slice_parts(row: Row, parts: int, window: slice) -> Row:
    return Row.over(*row.read().view(parts, -1)[:, window].unbind())


def _can_use_collectives(x: Chunk) -> bool:
    """Return whether native collectives can exchange the shards of `x`; the answer is the same on all ranks.

    A bucket with one element per rank is excluded, because it may include padding.
    """
    comm = x.comm
    is_cast = isinstance(comm.codec, Cast) and (comm.codec.dtype == comm.dtype or has_gpu_kernel(comm.codec))
    has_equal_shards = x.numel % comm.size == 0 and x.numel > comm.size
    return comm._in_stream and comm.dtype.is_floating_point and is_cast and has_equal_shards
