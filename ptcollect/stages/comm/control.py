"""Collectives for small control messages, such as flags, numbers and text. They are sent as CPU tensors."""

from __future__ import annotations

import itertools
import struct
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import torch

from ptcollect.codecs.cast import Cast
from ptcollect.foundation.axis_names import AxisName
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context, locate_rank
from ptcollect.stages.comm.requests import About, Packet

_SWAP_DIGITS = bytes.maketrans(b"\x00\x0101", b"01\x00\x01")
_BYTES, _CPU = Cast(torch.uint8), torch.device("cpu")


async def any_rank(flag: bool, context: Context) -> bool:
    """Return whether `flag` is true on any rank; all ranks get the same answer."""
    return bool(await any_of(["flag"], ["flag"] * flag, context))


async def any_of(names: Sequence[str], mine: Collection[str], context: Context) -> frozenset[str]:
    """Return the `names` that any rank lists in `mine`; all ranks get the same answer."""
    union = await allreduce_record(pack_bits(map(mine.__contains__, names)), bitwise_or, context, "flags")
    return frozenset(itertools.compress(names, unpack_bits(union)))


def pack_bits(flags: Iterable[bool]) -> bytes:
    """Return `flags` as bits, in a multiple of 8 bytes."""
    # Binary digits, because shifting a long integer for each flag would take quadratic time.
    digits = bytes(flags).translate(_SWAP_DIGITS)
    return int(b"0" + digits[::-1], 2).to_bytes(8 * (1 + len(digits) // 64), "little")


def unpack_bits(bits: bytes) -> bytes:
    """Return a byte of 0 or 1 for each flag of `pack_bits`, up to the last that is set."""
    return f"{int.from_bytes(bits, 'little'):b}".encode()[::-1].translate(_SWAP_DIGITS)


def bitwise_or(first: bytes, second: bytes) -> bytes:
    """Combine two results of `pack_bits`."""
    return (int.from_bytes(first, "little") | int.from_bytes(second, "little")).to_bytes(len(first), "little")


async def are_equal(record: bytes, context: Context, stage: str) -> bool:
    """Return whether all ranks have the same `record`, which must have the same length on every rank."""

    def compare(local: bytes, remote: bytes) -> bytes:
        return local if local == remote else b"\0" + local[1:]

    return bool((await allreduce_record(b"\1" + record, compare, context, stage))[0])


async def allreduce_record(
    record: bytes, combined: Callable[[bytes, bytes], bytes], context: Context, stage: str
) -> bytes:
    """All-reduce a byte string with the function `combined`, in ceil(log2 n) rounds per mesh dim.

    The function must be idempotent, because a rank's record may be included more than once.
    """
    for axis, place in context.axes.items():
        comm, distance = make_control_comm(context, axis, stage), 1
        while distance < place.size:
            target, source = (place.rank + distance) % place.size, (place.rank - distance) % place.size
            received = await _exchange({target: record}, {source: len(record)}, comm)
            record = combined(record, received[source])
            distance *= 2
    return record


async def _exchange(send: Mapping[int, bytes], recv: Mapping[int, int], comm: Comm) -> dict[int, bytes]:
    packets = {
        peer: Packet(torch.frombuffer(bytearray(data), dtype=torch.uint8), len(data)) for peer, data in send.items()
    }
    received = await comm.exchange(send=packets, recv=recv)
    return {peer: bytes(packet.data.tolist()) for peer, packet in received.items()}  # numpy may not be installed


def make_control_comm(context: Context, axis: AxisName, stage: str) -> Comm:
    """Create a `Comm` for control messages along `axis`, which use the CPU and are counted apart from payloads."""
    axis = context.axis(axis, stage)
    rank, size = locate_rank(context.axes, axis)
    about = About(axis, stage, subgroup=context.subgroups.get(axis, ()))
    return Comm(about, rank, size, _BYTES, torch.uint8, _CPU, control=True)


async def gather_records(mine: bytes, comm: Comm, lengths: Sequence[int] | None = None) -> list[bytes]:
    """All-gather byte strings of known `lengths`, by default all ``len(mine)``, and return them in rank order.

    It takes ceil(log2 n) rounds, with the peers of `allreduce_record`, so control needs no other connections.

    Source: Bruck et al. 1997, Efficient algorithms for all-to-all communications in multiport message-passing systems,
    section 4.
    """
    size, rank = comm.size, comm.rank
    lengths = lengths or [len(mine)] * size
    records = [mine]  # this rank's, then those of the ranks to its left
    while len(records) < size:
        count = min(len(records), size - len(records))
        target, source = (rank + len(records)) % size, (rank - len(records)) % size
        bounds = list(itertools.accumulate([lengths[source - index] for index in range(count)], initial=0))
        received = await _exchange({target: b"".join(records[:count])}, {source: bounds[-1]}, comm)
        records += [received[source][start:stop] for start, stop in itertools.pairwise(bounds)]
    return [records[(rank - other) % size] for other in range(size)]


async def gather_bytes(mine: bytes, comm: Comm) -> list[bytes]:
    """All-gather byte strings of any length, and return them in rank order.

    The lengths are gathered first, because gloo aborts on a message that is longer than expected.
    """
    lengths = await gather_records(len(mine).to_bytes(8, "little"), comm)
    return await gather_records(mine, comm, [int.from_bytes(length, "little") for length in lengths])


async def exchange_counts(counts: Sequence[int], comm: Comm) -> list[int]:
    """Send ``counts[p]`` to each rank p, and return the count that each rank has for this one."""
    peers = [peer for peer in range(comm.size) if peer != comm.rank]
    records = {peer: count.to_bytes(8, "little") for peer, count in enumerate(counts)}
    if peers:
        records |= await _exchange({peer: records[peer] for peer in peers}, dict.fromkeys(peers, 8), comm)
    return [int.from_bytes(records[peer], "little") for peer in range(comm.size)]


async def gather_numbers(mine: Sequence[float], comm: Comm) -> list[tuple[float, ...]]:
    """All-gather the same number of floats from every rank, and return them in rank order."""
    layout = struct.Struct(f"<{len(mine)}d")
    return list(map(layout.unpack, await gather_records(layout.pack(*mine), comm))) if mine else [()] * comm.size
