"""Small things that ranks tell each other about a call: flags, numbers, texts. They travel over the CPU."""

from __future__ import annotations

import itertools
import struct
from collections.abc import Callable, Collection, Mapping, Sequence

import torch

from ptcollect.codecs.cast import Cast
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.requests import About, Packet


async def any_rank(flag: bool, context: Context) -> bool:
    """Whether `flag` holds on some rank, the same answer on all of them."""
    return bool(await any_of(["flag"], ["flag"] * flag, context))


async def any_of(names: Sequence[str], mine: Collection[str], context: Context) -> frozenset[str]:
    """Those of `names` that are in `mine` on some rank, the same answer on all of them."""

    def either(a: bytes, b: bytes) -> bytes:
        return (int.from_bytes(a, "little") | int.from_bytes(b, "little")).to_bytes(len(a), "little")

    flags = sum(1 << i for i, name in enumerate(names) if name in mine)
    size = 8 * (1 + len(names) // 64)
    seen = int.from_bytes(await allreduce_record(flags.to_bytes(size, "little"), either, context, "flags"), "little")
    return frozenset(name for i, name in enumerate(names) if seen >> i & 1)


async def are_equal(record: bytes, context: Context, stage: str) -> bool:
    """Return whether all ranks have the same `record`, of which they must have the same length."""

    def compare(mine: bytes, theirs: bytes) -> bytes:
        return mine if mine == theirs else b"\0" + mine[1:]

    return bool((await allreduce_record(b"\1" + record, compare, context, stage))[0])


async def allreduce_record(
    record: bytes, combined: Callable[[bytes, bytes], bytes], context: Context, stage: str
) -> bytes:
    """The records of all ranks together, dim by dim, each in ceil(log2 n) rounds; what is combined twice stays so."""
    for axis, place in context.axes.items():
        along, distance = for_control(context, axis, stage), 1
        while distance < place.size:
            target, source = (place.rank + distance) % place.size, (place.rank - distance) % place.size
            received = await _exchange({target: record}, {source: len(record)}, along)
            record = combined(record, received[source])
            distance *= 2
    return record


async def _exchange(send: Mapping[int, bytes], recv: Mapping[int, int], comm: Comm) -> dict[int, bytes]:
    packets = {
        peer: Packet(torch.frombuffer(bytearray(data), dtype=torch.uint8), len(data)) for peer, data in send.items()
    }
    received = await comm.exchange(send=packets, recv=recv)
    return {peer: bytes(packet.data.tolist()) for peer, packet in received.items()}  # numpy may not be installed


def for_control(context: Context, axis: str | None, stage: str) -> Comm:
    """How `stage` sees the ranks along `axis`, for bytes about the call itself: over the CPU, and counted apart."""
    axis = context.axis(axis, stage)
    rank, size = context.axes[axis]
    about = About(axis, stage, subgroup=context.subgroups.get(axis, ()))
    return Comm(about, rank, size, Cast(torch.uint8), torch.uint8, control=True)


async def gather_records(mine: bytes, comm: Comm, lengths: Sequence[int] | None = None) -> list[bytes]:
    """Return the records of all ranks in rank order, which have these `lengths`, or all that of `mine`.

    It takes ceil(log2 n) rounds, with the peers of `allreduce_record`, so control needs no other connections.

    Source: Bruck et al. 1997, Efficient algorithms for all-to-all communications in multiport message-passing systems,
    section 4.
    """
    size, rank = comm.size, comm.rank
    lengths = lengths or [len(mine)] * size
    known = [mine]  # this rank's, then those of the ranks to its left
    while len(known) < size:
        count = min(len(known), size - len(known))
        target, source = (rank + len(known)) % size, (rank - len(known)) % size
        bounds = list(itertools.accumulate([lengths[source - index] for index in range(count)], initial=0))
        received = await _exchange({target: b"".join(known[:count])}, {source: bounds[-1]}, comm)
        known += [received[source][start:stop] for start, stop in itertools.pairwise(bounds)]
    return [known[(rank - other) % size] for other in range(size)]


async def gather_bytes(mine: bytes, comm: Comm) -> list[bytes]:
    """The byte strings of all ranks in rank order; lengths first, since a longer message than expected aborts gloo."""
    lengths = await gather_records(len(mine).to_bytes(8, "little"), comm)
    return await gather_records(mine, comm, [int.from_bytes(length, "little") for length in lengths])


async def gather_numbers(mine: Sequence[float], comm: Comm) -> list[tuple[float, ...]]:
    """The numbers of all ranks in rank order, as many from each."""
    layout = struct.Struct(f"<{len(mine)}d")
    return list(map(layout.unpack, await gather_records(layout.pack(*mine), comm))) if mine else [()] * comm.size
