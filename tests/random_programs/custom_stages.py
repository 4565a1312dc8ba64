"""Custom transforms, reducers and codecs that use only public names. Each leaves the mean unchanged."""

import zlib
from contextvars import ContextVar
from dataclasses import dataclass

import torch

import ptcollect as pc
from tests.random_programs.custom_codecs import six_bits

BARRIER = ContextVar("barrier", default=lambda label: None)
"""The collective of `blocking`. Only the timing test sets one, because `simulate` runs all ranks in one thread."""


def negate(tree):
    return {path: -leaf for path, leaf in tree.items()}


def transpose(tree):
    return {path: leaf.T if leaf.ndim == 2 else leaf for path, leaf in tree.items()}


@pc.transform(consensus=True, leafwise=True)
async def negated(tree, reduce):
    return negate(await reduce(negate(tree)))


@pc.transform(consensus=True, leafwise=True, elementwise=True)
async def upcast(tree, reduce, *, factor=1.0):
    """Send at least float32, times a factor that may take the values out of float16's range."""
    wide = {path: leaf.to(torch.promote_types(leaf.dtype, torch.float32)) * factor for path, leaf in tree.items()}
    means = await reduce(wide)
    return {path: (means[path] / factor).to(leaf.dtype) for path, leaf in tree.items()}


@pc.transform(consensus=True, leafwise=True)
async def twice(tree, reduce):
    """Send the leaves and then their negatives, so that swapped messages change the result."""
    first = await reduce(tree)
    second = await reduce(negate(tree))
    return {path: first[path] / 2 - second[path] / 2 for path in tree}


@pc.transform(consensus=True, leafwise=True)
async def checksummed(tree, reduce, context):
    """Multiply the result by a factor that is 1 only if all ranks sum the checksum of the same paths."""
    checksum = 1 + sum(zlib.crc32(path.encode()) % 97 for path in tree)
    total = await context.all_reduce(torch.tensor([float(checksum)]))
    factor = total[0] / (checksum * context.size)
    return {path: (mean * factor).to(mean.dtype) for path, mean in (await reduce(tree)).items()}


@pc.transform(consensus=True, leafwise=True)
async def blocking(tree, reduce, *, when="after"):
    """Block in a collective that the engine does not see, as a function that calls `torch.distributed` does."""
    if when in ("before", "both"):
        BARRIER.get()(f"before {list(tree)}")
    means = await reduce(tree)
    if when in ("after", "both"):
        BARRIER.get()(f"after {list(tree)}")
    return means


class transposed(pc.Transform):
    """Send each matrix column by column."""

    consensus = leafwise = True

    def init(self, inner, params):
        return {"inner": inner.begin(transpose(params))}

    async def update(self, inner, tree, state, context):
        means, inner_state = await inner.apply(transpose(tree), state["inner"], context)
        return transpose(means), {"inner": inner_state}


class declared_transposed(transposed):
    same_peers = True


def list_peers(comm):
    return [rank for rank in range(comm.size) if rank != comm.rank]


async def average_part(part, comm, offset, fork_depth):
    """Send `part` to all peers and average it, after halving it in `fork_depth` levels of forks."""
    if fork_depth and len(part) > 1:
        middle = len(part) // 2
        first = average_part(part[:middle], comm, offset, fork_depth - 1)
        second = average_part(part[middle:], comm, offset + middle, fork_depth - 1)
        return torch.cat(await comm.fork([first, second]))
    peers, own = list_peers(comm), comm.encode(part, at=offset)
    packets = await comm.exchange(send=dict.fromkeys(peers, own), recv=dict.fromkeys(peers, len(part)))
    return sum(comm.decode(packets.get(rank, own)) / comm.size for rank in range(comm.size))


@pc.reducer()
async def gathered_avg(x, comm, *, fork_depth=0):
    return await average_part(x, comm, 0, fork_depth)


@pc.reducer(same_peers=True, transpose="self")
async def same_peers_avg(x, comm):
    return await average_part(x, comm, 0, 0)


@pc.reducer(transpose="self")
async def root_avg(x, comm):
    """Average on rank 0, which makes a request for each peer, whereas the others make two."""
    if comm.rank != 0:
        await comm.exchange(send={0: comm.encode(x)}, recv={})
        packets = await comm.exchange(send={}, recv={0: len(x)})
        return comm.decode(packets[0])
    mean = x / comm.size
    for peer in list_peers(comm):
        packets = await comm.exchange(send={}, recv={peer: len(x)})
        mean += comm.decode(packets[peer]) / comm.size
    packet = comm.encode(mean, scale=1 / comm.size)
    await comm.exchange(send=dict.fromkeys(list_peers(comm), packet), recv={})
    return comm.decode(packet)


@pc.reducer(same_peers="on_one_node", transpose="self")
async def leaders_avg(x, comm, *, equal_requests=False):
    """Average on a leader in each node, and then on one of the leaders. They rotate with the length of `x`.

    The leaders make more requests than the other ranks, unless `equal_requests` adds empty ones.
    """
    if len(comm.nodes) in (1, comm.size):  # without two levels, the declaration promises the same peers
        return await average_part(x, comm, 0, 0)
    nodes = {node[len(x) % len(node)]: node for node in comm.nodes}
    leader = next(rank for rank in nodes if rank in comm.within_node)
    if comm.rank != leader:
        return comm.decode(await ask_for_mean(leader, comm.encode(x), comm, 3 if equal_requests else 0))
    members = [rank for rank in comm.within_node if rank != leader]
    packets = await comm.exchange(send={}, recv=dict.fromkeys(members, len(x)))
    node_mean = sum(part / len(nodes[leader]) for part in (x, *(comm.decode(packets[rank]) for rank in members)))
    packet = await average_leaders(node_mean, comm, nodes, equal_requests)
    await comm.exchange(send=dict.fromkeys(members, packet), recv={})
    return comm.decode(packet)


async def average_leaders(node_mean, comm, nodes, equal_requests):
    """Return the packet of the mean over all ranks. `nodes` has the ranks of each leader."""
    root = list(nodes)[len(node_mean) % len(nodes)]
    if comm.rank != root:
        packet = comm.encode(node_mean, scale=1 / len(nodes[comm.rank]))
        return await ask_for_mean(root, packet, comm, 1 if equal_requests else 0)
    others = [rank for rank in nodes if rank != root]
    packets = await comm.exchange(send={}, recv=dict.fromkeys(others, len(node_mean)))
    means = {root: node_mean} | {rank: comm.decode(packets[rank]) for rank in others}
    mean = sum(means[rank] * (len(nodes[rank]) / comm.size) for rank in nodes)
    packet = comm.encode(mean, scale=1 / comm.size)
    await comm.exchange(send=dict.fromkeys(others, packet), recv={})
    return packet


async def ask_for_mean(leader, packet, comm, rounds):
    """Send `packet` to `leader`, and return its answer from `rounds` requests later."""
    send, receive = {leader: packet}, {leader: packet.numel}
    for _ in range(rounds):
        await comm.exchange(send=send, recv={})
        send = {}
    return (await comm.exchange(send=send, recv=receive))[leader]


@dataclass(frozen=True, repr=False)
class fixed_six_bits(pc.codecs.BlockCodec):
    """`six_bits` in a format whose blocks have a fixed size."""

    scale_shared_by = "block"
    bits = 6
    levels = 31
    block = 32
    quantised = six_bits.quantised
