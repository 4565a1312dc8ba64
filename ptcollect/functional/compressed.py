"""Compressed reducers as formulas over ``[ranks, elements]``, with the chunks and the keys of real ranks.

What is encoded again is summed in the order of real ranks: a codec can turn another last bit into another level.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import divide
from ptcollect.codecs.rows import can_round_rows, round_rows
from ptcollect.codecs.stacks import fit_codec
from ptcollect.comm.comm import Comm
from ptcollect.functional.stacked import KERNELS, Kernel, find_isolated_ranks
from ptcollect.functional.transposes import MIXING
from ptcollect.kernels.pool import allocate
from ptcollect.leaves.finite import all_finite
from ptcollect.reducers.all_gather import all_gather_avg
from ptcollect.reducers.all_to_all import all_to_all_avg
from ptcollect.reducers.auto import auto_reduce
from ptcollect.reducers.average import average, survives_hops
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.reducers.ring import ring_reduce
from ptcollect.reducers.senders_avg import senders_avg
from ptcollect.reducers.trimmed_mean import median_avg, trimmed_mean
from ptcollect.sizes import size_in_bytes

Formula: TypeAlias = "Callable[[Tensor, Comm, Mapping[str, Any]], Tensor]"
"""As a `Kernel`, but it may overwrite the rows. With ``options["records"]`` they become the ranks' residuals."""


def _send(x: Tensor, comm: Comm, first_rank: int = 0, first_hop: int = 0) -> Tensor:
    """Return what arrives of ``[ranks, elements]`` or ``[ranks, hops, elements]``."""
    arrived = allocate(x.numel(), x.dtype, x.device).view(x.shape)
    rows, places, hops = x.flatten(0, -2), arrived.flatten(0, -2), x.shape[1:-1].numel()
    # On a device, a cast stops saturating all of its input if any element is not finite.
    if can_round_rows(comm.codec) and (x.is_cpu or all_finite(x)):
        round_rows(comm.codec, rows, places)
    else:
        for index, (row, place) in enumerate(zip(rows, places, strict=True)):
            sender = comm.replace(rank=(first_rank + index // hops) % comm.size, _hop=first_hop + index % hops)
            sender.accumulate(sender.encode(row), place, keep=0.0)
    return arrived


def _send_and_record(x: Tensor, comm: Comm, first_rank: int = 0, first_hop: int = 0) -> Tensor:
    """Return what arrives, and leave the error in `x`."""
    arrived = _send(x, comm, first_rank, first_hop)
    x.sub_(arrived)
    return arrived


def _split_chunks(rows: Tensor) -> Iterator[tuple[int, Tensor]]:
    """Yield the longer chunks and then the shorter: the index of the first, and ``[ranks, chunks, elements]``."""
    size, longer = divmod(rows.shape[1], len(rows))
    for first, count, length in ((0, longer, size + 1), (longer, len(rows) - longer, size)):
        if count and length:  # a ring pads empty chunks, but no result depends on the padding
            yield first, rows.narrow(1, first * (size + 1), count * length).view(len(rows), count, length)


def _average_in_order(rows: Tensor) -> Tensor:
    total, scale = torch.zeros_like(rows[0]), partial_scale(rows.dtype, len(rows))
    for row in rows:
        total.add_(row, alpha=scale)
    return finish_mean(total, len(rows))


def _gossip(rows: Tensor, comm: Comm, options: Mapping[str, Any]) -> Tensor:
    isolated = find_isolated_ranks(options, comm.size).to(rows.device)
    unsent = rows[isolated]  # a rank without neighbours encodes nothing
    result = KERNELS[MIXING[0]](_send_and_record(rows, comm), options).add_(rows)
    result[isolated], rows[isolated] = unsent, 0
    return result


def _all_to_all(rows: Tensor, comm: Comm, options: Mapping[str, Any]) -> Tensor:
    results = []
    for first, chunks in _split_chunks(rows):
        means = _average_in_order(_send_and_record(chunks, comm, 0, first))
        results.append(_send_and_record(means, comm, first, comm.size).flatten())
        chunks.diagonal(-first).mT.add_(means.mul_(comm.size))  # the owner of a chunk has the error of its mean
    return torch.cat(results)


def _ring(rows: Tensor, comm: Comm, options: Mapping[str, Any]) -> Tensor:
    n, results = comm.size, []
    for first, chunks in _split_chunks(rows):
        arrived, previous = rows.new_zeros(()), 1.0
        for hop in range(n):
            # Chunk c is at rank c + hop: on one diagonal, and on another after the ranks wrap around.
            shift, scale = (first + hop) % n, partial_scale(rows.dtype, hop + 1)
            held = chunks.diagonal(-shift).mT, chunks.diagonal(n - shift).mT
            divisor = 1.0 if hop < n - 1 else scale * (1 if options.get("op") == "sum" else n)
            value = divide(torch.cat(held).mul_(scale).add_(arrived, alpha=scale / previous), divisor)
            arrived, previous = _send(value, comm, shift, hop), scale
            if options["records"]:
                errors = value.sub_(arrived).split_with_sizes([len(each) for each in held])
                for place, error in zip(held, errors, strict=True):
                    torch.mul(error, divisor / scale, out=place)
        results.append(arrived.flatten())
    return torch.cat(results)


def _auto(rows: Tensor, comm: Comm, options: Mapping[str, Any]) -> Tensor:
    is_direct = comm.codec.wire_bytes(rows.shape[1]) <= size_in_bytes(options["direct"], "direct", zero=True)
    return (_all_to_all if is_direct else _ring)(rows, comm, options)


def _average(rows: Tensor, comm: Comm, options: Mapping[str, Any]) -> Tensor:
    """Virtual ranks are one node on the host."""
    if comm.size == 2:
        return (_ring if survives_hops(comm.codec) else _all_to_all)(rows, comm, options)
    numel = rows.shape[1]
    codec, width = fit_codec(comm.codec, -(-numel // comm.size))
    padded = torch.nn.functional.pad(rows, (0, comm.size * width - numel))
    result = _all_to_all(padded, comm.replace(codec=codec), options)
    rows.copy_(padded[:, :numel])
    return result[:numel]


def _encode_once(kernel: Kernel) -> Formula:
    return lambda rows, comm, options: kernel(_send_and_record(rows, comm), options)


FORMULAS: dict[Any, Formula] = {
    **dict.fromkeys(MIXING, _gossip),
    **{factory: _encode_once(KERNELS[factory]) for factory in (senders_avg, median_avg, trimmed_mean)},
    all_gather_avg: _encode_once(lambda rows, options: _average_in_order(rows)),
    auto_reduce: _auto,
    average: _average,
    all_to_all_avg: _all_to_all,
    ring_reduce: _ring,
}
