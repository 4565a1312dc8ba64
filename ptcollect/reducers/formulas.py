"""Compute reducers' results directly from all ranks' stacked inputs, so that `vmap` need not simulate messages.

The inputs have the shape ``[ranks, elements]``. With a codec, these formulas use the same chunks, random keys and
summation order as real ranks, because a difference in the last bit can change the quantization level.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import divide, release_residual
from ptcollect.codecs.codec import Codec
from ptcollect.codecs.rows import can_round_rows, round_rows
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.torch_internals import copy_each
from ptcollect.kernels.pool import allocate
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.stages.comm.comm import Comm

PlainFormula: TypeAlias = Callable[[Tensor, Mapping[str, Any]], Tensor]
"""From ``[ranks, elements]`` and the reducer's options to a new tensor of that shape, or to one row for all ranks."""
EncodedFormula: TypeAlias = Callable[[Tensor, Comm, Mapping[str, Any]], Tensor]
"""A `PlainFormula` with a codec. It may overwrite the rows; with ``options["records"]`` they become the residuals.

``options["waiting"]``, unless None, holds the residuals that wait. The formula zeroes those that it sends.
"""


class Formula(NamedTuple):
    """Functions that compute an elementwise reducer's result from all ranks' stacked inputs, without communication."""

    plain: PlainFormula
    encoded: EncodedFormula | None = None
    covers: Callable[[Codec | None], bool] = lambda codec: True
    """Whether `encoded` holds for a codec."""


def average_rows(rows: Tensor) -> Tensor:
    """Return the mean over the ranks."""
    if not rows.is_floating_point():
        return finish_mean(rows.sum(0), len(rows))
    mean = rows.mean(0)
    return mean if all_finite(mean) else (rows / len(rows)).sum(0)  # the sum may overflow where the mean does not


def combine_rows(rows: Tensor, options: Mapping[str, Any]) -> Tensor:
    """Return the mean over the ranks, or with ``op="sum"`` the sum."""
    return rows.sum(0) if options.get("op") == "sum" else average_rows(rows)


def send_rows(x: Tensor, comm: Comm, first_rank: int = 0, first_hop: int = 0) -> Tensor:
    """Return `x` after each row is encoded and decoded, as a receiver would see it.

    `x` has the shape ``[ranks, elements]``, or ``[ranks, messages, elements]`` if each rank encodes several messages.
    """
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


def send_and_record(x: Tensor, comm: Comm, first_rank: int = 0, first_hop: int = 0) -> Tensor:
    """Return `x` after encoding and decoding, and overwrite `x` with the compression error."""
    arrived = send_rows(x, comm, first_rank, first_hop)
    x.sub_(arrived)
    return arrived


def split_chunks(rows: Tensor) -> Iterator[tuple[int, Tensor]]:
    """Split the columns of `rows` into one chunk per rank, and yield the chunks grouped by length, the longer first.

    Each group is the index of its first chunk, and a ``[ranks, chunks, elements]`` view.
    """
    size, longer = divmod(rows.shape[1], len(rows))
    for first, count, length in ((0, longer, size + 1), (longer, len(rows) - longer, size)):
        if count and length:  # a ring pads empty chunks, but no result depends on the padding
            yield first, rows.narrow(1, first * (size + 1), count * length).view(len(rows), count, length)


def _split_with_waiting(rows: Tensor, options: Mapping[str, Any]) -> Iterator[tuple[int, Tensor, Tensor | None]]:
    """Yield the groups of `split_chunks`, each with the same view of the residuals that wait."""
    waiting = {} if options["waiting"] is None else dict(split_chunks(options["waiting"]))
    return ((first, chunks, waiting.get(first)) for first, chunks in split_chunks(rows))


def _select_held(chunks: Tensor, shift: int) -> tuple[Tensor, Tensor]:
    """Return views of chunk c at rank c + `shift`: on one diagonal, and on another after the ranks wrap around."""
    return chunks.diagonal(-shift).mT, chunks.diagonal(len(chunks) - shift).mT


def average_in_order(rows: Tensor) -> Tensor:
    """Return the mean over the ranks, summed in their order."""
    total, scale = torch.zeros_like(rows[0]), partial_scale(rows.dtype, len(rows))
    for row in rows:
        total.add_(row, alpha=scale)
    return finish_mean(total, len(rows))


def encode_once(plain: PlainFormula) -> EncodedFormula:
    """Add compression to `plain`, a function that computes a reducer's result from the ranks' stacked inputs.

    The returned function encodes and decodes each rank's input once, and then applies `plain`.
    """
    return lambda rows, comm, options: plain(send_and_record(rows, comm), options)


def compute_ring(rows: Tensor, comm: Comm, options: Mapping[str, Any]) -> Tensor:
    """Compute the result of `ring_reduce` with a codec from all ranks' stacked `rows`; see `EncodedFormula`."""
    n, results = comm.size, []
    for first, chunks, waiting in _split_with_waiting(rows, options):
        arrived, previous = rows.new_zeros(()), 1.0
        for hop in range(n):
            shift, scale = (first + hop) % n, partial_scale(rows.dtype, hop + 1)
            held = _select_held(chunks, shift)
            sizes = [len(each) for each in held]
            divisor = 1.0 if hop < n - 1 else scale * (1 if options.get("op") == "sum" else n)
            value = divide(torch.cat(held).mul_(scale).add_(arrived, alpha=scale / previous), divisor)
            if waiting is not None and hop:
                places = _select_held(waiting, shift)
                rest = torch.cat(places)
                value = release_residual(value, rest, divisor / scale)
                copy_each(list(places), list(rest.split_with_sizes(sizes)))
            arrived, previous = send_rows(value, comm, shift, hop), scale
            if options["records"]:
                errors = value.sub_(arrived).split_with_sizes(sizes)
                for place, error in zip(held, errors, strict=True):
                    torch.mul(error, divisor / scale, out=place)
        results.append(arrived.flatten())
    return torch.cat(results)


def compute_all_to_all(rows: Tensor, comm: Comm, options: Mapping[str, Any]) -> Tensor:
    """Compute the result of `all_to_all_avg` with a codec from all ranks' stacked `rows`; see `EncodedFormula`."""
    results = []
    for first, chunks, waiting in _split_with_waiting(rows, options):
        means, owned = average_in_order(send_and_record(chunks, comm, 0, first)), chunks.diagonal(-first).mT
        if waiting is not None:
            means = release_residual(means, owned.add_(waiting.diagonal(-first).mT), comm.size)
            waiting.diagonal(-first).zero_()
        results.append(send_and_record(means, comm, first, comm.size).flatten())
        owned.add_(means.mul_(comm.size))  # the owner of a chunk has the error of its mean
    return torch.cat(results)
