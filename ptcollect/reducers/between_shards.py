"""The two collectives of sharded training, with codecs: reduce-scatter for gradients, all-gather for weights.

Leaves are sharded along dim 0 as by `torch.chunk`. Both collectives send directly to every peer, so each element is
encoded once.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from ptcollect.comm.buckets import Bucket, comm_for, reduce_buckets
from ptcollect.comm.context import Context
from ptcollect.comm.wire import BucketSpec
from ptcollect.kernels.hop import Hop
from ptcollect.kernels.row import Row
from ptcollect.leaves.tree import Donated, Leaves
from ptcollect.reducers.all_to_all import mean_in_rank_order
from ptcollect.stages.pipeline import Pipeline
from ptcollect.state.layout import StageStates

_PIECE = 1 << 19  # elements in a message: one is encoded while another is sent


@dataclass(frozen=True, repr=False)
class ReduceScatter(Pipeline):
    """Replaces this rank's shard of each leaf with its mean over the ranks. The other shards are not reduced."""

    name = "reduce_scatter"
    sends = True
    leafwise = True
    reports_residuals = True
    same_peers = False
    axis = None

    stride: int = 1
    """The distance between the ranks that take part."""
    count: int | None = None
    """Their number; None: all at that distance."""

    async def apply(self, tree: Leaves, state: StageStates, comm: Context) -> tuple[Leaves, StageStates]:
        comm = comm.replace(wire=replace(comm.wire, bucketize=None))
        return await reduce_buckets(tree, comm, None, self.name, self._reduce), state

    async def _reduce(self, bucket: Bucket) -> Leaves:
        (leaf,), comm, x = bucket.leaves.values(), bucket.comm, bucket.packed()
        count = self.count or comm.size // self.stride
        index = comm.rank // self.stride % count
        ranks = [comm.rank + (other - index) * self.stride for other in range(count)]
        width = -(-len(leaf) // count) * (len(x) // len(leaf))

        async def reduce_piece(offset: int) -> None:
            starts = {rank: shard * width + offset for shard, rank in enumerate(ranks)}
            pieces = {rank: x[start : start + min(_PIECE, width - offset)] for rank, start in starts.items()}
            packets = {rank: comm.encode(piece, at=starts[rank]) for rank, piece in pieces.items() if len(piece)}
            own = packets.pop(comm.rank, None)  # the last shards may be empty
            expected = {rank: own.numel for rank in ranks if own is not None and rank != comm.rank}
            received = await comm.exchange(send=packets, recv=expected)
            if own is not None:
                in_order = {shard: received.get(rank, own) for shard, rank in enumerate(ranks)}
                place = pieces[comm.rank]  # an uncompressed packet is a view of it
                place.copy_(mean_in_rank_order(in_order, comm, None if comm.plain else place))

        if count > 1:
            await comm.fork([reduce_piece(offset) for offset in range(0, width, _PIECE)])
        return bucket.unpacked(x)


@dataclass(frozen=True, repr=False)
class WithinNodes(Pipeline):
    """A reduce-scatter in two levels, of leaves with a row per rank: within each node, then `inner` between nodes.

    Source: Wang et al. 2023, ZeRO++, arXiv:2306.10209 (qgZ).
    """

    name = "within_nodes"
    sends = True
    same_peers = False
    axis = None

    inner: Pipeline
    node_size: int

    async def apply(self, tree: Leaves, state: StageStates, comm: Context) -> tuple[Leaves, StageStates]:
        node, local = divmod(comm.rank, self.node_size)
        # Local rank i takes the rows of local rank i of every node.
        by_local = {path: torch.unflatten(x, 0, (-1, self.node_size)).transpose(0, 1) for path, x in tree.items()}
        partial, _ = await ReduceScatter(count=self.node_size).apply(by_local, (), comm)
        means, state = await self.inner.apply(Donated({path: x[local] for path, x in partial.items()}), state, comm)
        out = tree if isinstance(tree, Donated) else Donated({path: x.clone() for path, x in tree.items()})
        for path, mean in means.items():
            out[path][comm.rank] = mean[node]
        return out, state


@dataclass(frozen=True, repr=False)
class AllGather(Pipeline):
    """Fills row i of each donated leaf with rank i's. The owner decodes its row too, so all ranks end identical."""

    name = "all_gather"
    sends = True
    same_peers = False
    axis = None

    async def apply(self, tree: Leaves, state: StageStates, comm: Context) -> tuple[Leaves, StageStates]:
        await comm.fork(
            [self._gather(path, piece, comm) for path, x in tree.items() for piece in torch.split(x, _PIECE, 1)]
        )
        return tree, state

    async def _gather(self, path: str, rows: Tensor, context: Context) -> None:
        comm = comm_for(BucketSpec(path, (path,), [rows.shape[1]]), rows, context, None, self.name)
        peers = [peer for peer in range(comm.size) if peer != comm.rank]
        own = comm.hop(Hop(Row.over(rows[comm.rank]), comm.dtype))
        received = await comm.exchange(send=dict.fromkeys(peers, own), recv=dict.fromkeys(peers, own.numel))
        for rank, packet in {**received, comm.rank: own}.items():
            comm.accumulate(packet, Row.over(rows[rank]), keep=0.0)
