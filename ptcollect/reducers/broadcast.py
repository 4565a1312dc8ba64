"""Broadcast to one rank of every node, and then along a binomial tree within each node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ptcollect.codecs.cast import Cast
from ptcollect.reducers.all_to_all import average_at_root
from ptcollect.reducers.reducer import existing_root, reducer
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.requests import Packet


def _copy_root(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    return rows[int(options["root"])].clone()


def _sum_rows_at_root(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    return torch.zeros_like(rows).select_scatter(rows.sum(0), 0, options["root"])


@reducer(consensus=False, averages=False, formula=_sum_rows_at_root)
async def sum_at_root(x: Tensor, comm: Comm, root: int = 0) -> Tensor:
    """Return the sum of all ranks' tensors on `root`, and zeros on the other ranks.

    This is the transpose of `broadcast`, and serves as its backward pass.
    """
    mean = await average_at_root(x, comm, root)
    return mean.mul_(comm.size) if comm.rank == root else mean.zero_()


@reducer(averages=False, copies=True, check=existing_root, pointwise=True, transpose=sum_at_root, formula=_copy_root)
async def broadcast(x: Tensor, comm: Comm, root: int = 0) -> Tensor:
    r"""Copy the tensor of `root` to every rank.

    .. math:: y_r = D(C(x_\text{root}))

    The root encodes once, the packet is forwarded unchanged, and every rank decodes it, including the root. Integers
    are sent in their own dtype. On one node, or with one rank per node, a binomial tree takes ceil(log2 n) rounds.
    Otherwise each other node receives one copy, and no node sends more than one.

    Args:
        root: group rank whose tensor all ranks get, 0 by default.
        axis: the mesh dim to work along, or a tuple of dims; ``None`` where the group has one dimension.

    Returns:
        A Pipeline whose result is bitwise identical on all ranks.

    Raises:
        ValueError: `root` is not a rank of the group.

    >>> import torch, ptcollect as pc
    >>> run = pc.simulate(
    ...     pc.broadcast(root=2),
    ...     [torch.tensor([0.0]), torch.tensor([1.0]), torch.tensor([2.0])],
    ... )
    >>> run.trees, run.messages
    ([tensor([2.]), tensor([2.]), tensor([2.])], [0, 0, 2])
    """
    packet = comm.encode(x) if comm.rank == root else None
    ranks: Sequence[int] = range(comm.size)
    leader, largest = root, comm.size
    if comm._nodes.has_two_levels:
        packet = await _send_to_leaders(packet, x.numel(), comm, root)
        ranks, largest = comm.within_node, comm._nodes.largest
        leader = root if root in ranks else ranks[0]

    n, first = len(ranks), ranks.index(leader)
    place = (ranks.index(comm.rank) - first) % n  # distance from the leader around the ranks
    reach = 1  # places below this have the packet
    while reach < largest:  # also in a smaller node, because all ranks must make equally many requests
        to, source = place + reach, place - reach
        send = {ranks[(to + first) % n]: packet} if packet is not None and to < n else {}
        receive = {ranks[(source + first) % n]: x.numel()} if 0 <= source < reach else {}
        received = await comm.exchange(send=send, recv=receive)
        packet = next(iter(received.values()), packet)
        reach *= 2
    assert packet is not None  # noqa: S101  (every place is reached)
    comm.accumulate(packet, x, keep=0.0)
    return x


async def _send_to_leaders(packet: Packet | None, numel: int, comm: Comm, root: int) -> Packet | None:
    """Return the root's packet on the root and on the first rank of every other node, and None elsewhere.

    The root scatters its bytes among these leaders, which all-gather them. A tree would send several copies from the
    root's node, and a chain would take a round for every node.
    """
    leaders = [node[0] for node in comm.nodes if root not in node]
    size = comm.codec.wire_bytes(numel)
    width = max(-(-size // len(leaders)), 1)
    starts = dict(zip(leaders, range(0, max(size, 1), width), strict=False))  # a tiny packet has fewer parts
    sizes = {leader: min(width, size - start) for leader, start in starts.items()}
    raw = comm.replace(codec=Cast(torch.uint8), dtype=torch.uint8)

    parts = {}
    if packet is not None:
        parts = {leader: Packet(packet.data[start : start + width], sizes[leader]) for leader, start in starts.items()}
    scattered = await raw.exchange(send=parts, recv={root: sizes[comm.rank]} if comm.rank in sizes else {})
    if len(leaders) == 1:
        return Packet(scattered[root].data, numel) if scattered else packet

    if comm.rank not in leaders:
        await raw.exchange(send={}, recv={})
        return packet
    peers = [leader for leader in leaders if leader != comm.rank]
    send = dict.fromkeys(peers, scattered[root]) if scattered else {}
    gathered = await raw.exchange(send=send, recv={peer: sizes[peer] for peer in peers if peer in sizes})
    in_order = [scattered[root] if leader == comm.rank else gathered[leader] for leader in sizes]
    return Packet(torch.cat([part.data for part in in_order]), numel)
