"""Batched ``decode(encode(row))`` for all rows of a matrix, used when `vmap` simulates many ranks in one process."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import get_step
from ptcollect.codecs.blocks import BlockCodec
from ptcollect.codecs.codec import Codec, Key, cache_by_codec
from ptcollect.codecs.selection import select_largest
from ptcollect.codecs.sparse import _TopK, largest
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.kernels.hop import Hop
from ptcollect.kernels.row import Row

_MIN_SELECTED = 256  # elements; from here on, one selection per row is faster than sorting all rows


def can_round_rows(codec: Codec) -> bool:
    """Return whether `round_rows` supports `codec`."""
    if codec.draws:
        return False
    if isinstance(codec, _TopK):
        return can_round_rows(codec.values)
    return codec.scale_shared_by == "none" or (codec._has_block_layout and codec._is_resizable)


def round_rows(codec: Codec, rows: Tensor, out: Tensor) -> Tensor:
    """Write to `out` what each row decodes to if it is encoded alone, and return `out`."""
    if isinstance(codec, _TopK):
        return _keep_largest(codec, rows, out)
    width = rows.shape[1]
    rest = width % codec.block if isinstance(codec, BlockCodec) else 0
    if rest < width:
        _round_flat(codec, rows[:, : width - rest], out[:, : width - rest])
    if rest:  # the short last blocks of all rows are whole blocks of that size
        _round_flat(_resize_blocks(codec, rest), rows[:, -rest:], out[:, -rest:])
    return out


@cache_by_codec
def _resize_blocks(codec: Codec, block: int) -> Codec:
    return replace(codec, block=block)  # type: ignore[call-arg]  # it is resizable


def _round_flat(codec: Codec, rows: Tensor, out: Tensor) -> None:
    if rows.is_contiguous() and out.is_contiguous():
        codec.hop(Hop(Row.over(rows), rows.dtype, out=Row.over(out)), Key(0, "", 0, 0))
        return
    count = max(1, get_step(rows) // rows.shape[1])  # the copy of so many rows stays in a cache
    for start in range(0, len(rows), count):
        part = rows[start : start + count].clone(memory_format=torch.contiguous_format)
        _round_flat(codec, part, part)
        out[start : start + count] = part


def _keep_largest(codec: _TopK, rows: Tensor, out: Tensor) -> Tensor:
    kept = codec.kept(rows.shape[1])
    if rows.is_cpu and rows.shape[1] >= _MIN_SELECTED:
        indices = torch.stack([largest(row.contiguous(), kept) for row in rows])
    else:
        indices = select_largest(rows, kept)
    values = rows.gather(1, indices)
    out.zero_().scatter_(1, indices, round_rows(codec.values, values, values))
    return out if all_finite(values) else out.masked_fill_(~values.isfinite().all(1, keepdim=True), torch.nan)
