"""Chunked top-k sparsification, with indices of about one byte; it can send a few thousandths of the dense bytes."""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import add_at, get_step
from ptcollect.codecs.bits import pack, packed_bytes, unpack
from ptcollect.codecs.codec import Codec, Key, Placing
from ptcollect.codecs.levels import Int2
from ptcollect.codecs.names import value_codec
from ptcollect.codecs.sign import ShortSign
from ptcollect.foundation.value import OPAQUE
from ptcollect.kernels.cpu import try_decode_indices, try_select
from ptcollect.kernels.hop import check_packet

try:
    import numpy
except ImportError:  # numpy is optional, as it is for torch; the fallback is slower
    numpy = None  # type: ignore[assignment]


class Part(NamedTuple):
    """Describes consecutive, equally sized chunks of a tensor under chunked top-k, and how their indices are coded."""

    start: int
    """The index of the first element."""
    rows: int
    width: int
    kept: int
    """The number of elements that each chunk sends."""
    low: int
    """The number of low bits of an index that are sent verbatim; the higher bits are unary-coded."""

    @property
    def sizes(self) -> tuple[int, int]:
        """The bytes that one chunk needs for the low bits and for the high bits of its indices."""
        low = packed_bytes(self.kept, self.low) if self.low else 0
        return low, packed_bytes(self.kept + ((self.width - 1) >> self.low), 1)


@dataclass(frozen=True, repr=False)
class ChunkedTopK(Placing):
    """The codec of `topk` with `chunk`. A packet holds the indices of all chunks, then their encoded values.

    Indices are ascending and Elias-Fano coded: the low bits are stored verbatim, and the high bits h of the i-th index
    set position h + i of a bit vector. That is at most half a bit per index above the minimum.

    Source: Elias 1974, Efficient storage and retrieval by content and address of static files; Fano 1971.
    """

    name = "topk"
    max_encodings = 2
    _is_cacheable = property(attrgetter("codec._is_cacheable"))
    _undeclared_blocks = property(attrgetter("codec._undeclared_blocks"))
    _sums_blocks = False
    _piece_unit = 0
    ratio: float
    chunk: int
    values: str | Codec | None = field(default=None, metadata=OPAQUE)

    def __post_init__(self) -> None:
        _ = self.codec  # raise now if the codec name is unknown

    @functools.cached_property
    def codec(self) -> Codec:
        """The codec for the selected values; ``"sign"`` and ``"int2"`` get one scale per chunk."""
        if self.values == "sign":
            return ShortSign(self.kept)
        if self.values == "int2":
            return Int2(self.kept, ratio=1.4, threshold=1.1)  # a chunk's largest magnitudes are nearly equal
        return value_codec(self.values)

    @property
    def kept(self) -> int:
        """The number of elements that a whole chunk sends."""
        return self._part(0, 1, self.chunk).kept

    @property
    def draws(self) -> bool:  # type: ignore[override]
        """Whether the codec for the selected values is stochastic."""
        return self.codec.draws

    @property
    def scale_shared_by(self) -> str | None:  # type: ignore[override]
        """``"block"``, meaning a chunk, if the values have blocks that can be fitted to it; ``"leaf"`` as they do."""
        if self.codec._has_block_layout and self.codec._is_resizable:
            return "block"
        return "leaf" if self.codec.scale_shared_by == "leaf" else None

    @property
    def _scale_span(self) -> int:
        return self.chunk if self.scale_shared_by == "block" else 0

    def _confine_scales(self, unit: int) -> Codec:
        chunked = replace(self, chunk=math.gcd(self.chunk, unit)) if unit % self.chunk else self
        values = chunked.codec._confine_scales(chunked.kept)
        return chunked if values is chunked.codec else replace(chunked, values=values)

    def _list_sections(self, width: int) -> list[int]:
        (part,) = self.parts(width)
        return [*(part.rows * size for size in part.sizes), *self.codec._list_sections(part.rows * part.kept)]

    def scaled(self, scale: float) -> Codec:
        values = self.codec.scaled(scale)
        return self if values is self.codec else replace(self, values=values)

    def limit_chunk(self, numel: int) -> Codec:
        return replace(self, chunk=numel) if numel < self.chunk else self

    def parts(self, numel: int) -> list[Part]:
        """Return the layout of `numel` elements: a `Part` for the full chunks, and one for any shorter last chunk."""
        whole = numel // self.chunk
        sizes = [(0, whole, self.chunk), (whole * self.chunk, 1, numel - whole * self.chunk)]
        return [self._part(*size) for size in sizes if size[1] and size[2]]

    def _part(self, start: int, rows: int, width: int) -> Part:
        kept = min(width, max(1, int(self.ratio * width + 0.5)))
        return Part(start, rows, width, kept, min(8, (width // kept).bit_length() - 1))

    def _head_bytes(self, numel: int) -> int:
        return sum(part.rows * sum(part.sizes) for part in self.parts(numel))

    def wire_bytes(self, numel: int) -> int:
        return self._head_bytes(numel) + self.codec.wire_bytes(sum(p.rows * p.kept for p in self.parts(numel)))

    def encode(self, x: Tensor, key: Key) -> Tensor:
        heads, values = [], []
        for part in self.parts(x.numel()):
            rows = x[part.start : part.start + part.rows * part.width].view(part.rows, part.width)
            head, chosen = try_select(rows, part) or _select(rows, part)
            heads.append(head)
            values.append(chosen)
        if not heads:
            return torch.empty(0, dtype=torch.uint8, device=x.device)
        return torch.cat([*heads, self.codec.encode(torch.cat(values), key)])

    def accumulate(self, packet: Tensor, into: Tensor, keep: float, alpha: float) -> None:
        indices, values = self.decode_sparse(packet, into.numel(), into.dtype)
        if into.numel():
            add_at(indices, values, into, keep, alpha)

    def decode_sparse(self, packet: Tensor, numel: int, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        """Decode `packet` into indices and values. An index may repeat; only its first value can be nonzero."""
        check_packet(packet, self.wire_bytes(numel), numel)
        parts = self.parts(numel)
        if not parts:
            return packet.new_empty(0, dtype=torch.int64), packet.new_empty(0, dtype=dtype)
        head, counts = self._head_bytes(numel), [part.rows * part.kept for part in parts]
        # A copy, since values need not start at a multiple of their size.
        values = self.codec.decode(packet[head:].clone(), sum(counts), dtype)
        start, all_indices = 0, []
        for part, part_values in zip(parts, torch.split(values, counts), strict=True):
            stop = start + part.rows * sum(part.sizes)
            indices = _unpack_places(packet[start:stop], part)
            is_repeat = indices[:, 1:] == indices[:, :-1]
            part_values.view(part.rows, part.kept)[:, 1:].masked_fill_(is_repeat, 0)  # a repeated index counts once
            indices += torch.arange(part.rows, device=packet.device).mul_(part.width).add_(part.start).unsqueeze(1)
            all_indices.append(indices.view(-1))
            start = stop
        return torch.cat(all_indices), values


def _select(rows: Tensor, part: Part) -> tuple[Tensor, Tensor]:
    indices, values = largest(rows, part.kept)
    return _pack_places(indices, part), values.view(-1)


def largest(rows: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return the ascending int64 indices and the values of the `k` largest magnitudes in each row.

    The lowest index wins ties. Magnitudes are compared as float32 with the lowest bits replaced by the index, so the
    sort keys are unique and contain the result. A row with fewer than `k` nonzero elements repeats indices.
    """
    width = rows.shape[1]
    mask = (1 << (width - 1).bit_length()) - 1
    last = torch.arange(width - 1, -1, -1, dtype=torch.int32, device=rows.device)
    selections = []
    # Reuse one buffer, because allocation costs more than the computation.
    scratch = torch.empty_like(rows[: max(1, get_step(rows) // width)], dtype=torch.int32)
    for part in torch.split(rows, len(scratch)):
        bits = part.to(torch.float32).view(torch.int32)
        keys = torch.bitwise_and(bits, 0x7FFFFFFF & ~mask, out=scratch[: len(part)]).bitwise_or_(last)
        indices = _sort_rows((width - 1) - _find_largest_keys(keys, k, mask).bitwise_and_(mask)).long()
        values = part.gather(1, indices)
        if not (rows.is_cpu and bool(values.all())):
            indices = _replace_zero_indices(indices, values)
            values = part.gather(1, indices)
        selections.append((indices, values))
    indices, values = (torch.cat(each) for each in zip(*selections, strict=True))
    return indices, values


def _can_use_numpy(rows: Tensor) -> bool:
    """Return whether numpy can process `rows`; on a CPU it sorts and selects along rows ten times as fast as torch."""
    return bool(numpy) and rows.is_cpu


def _find_largest_keys(keys: Tensor, k: int, mask: int) -> Tensor:
    """Return the `k` largest keys of each row, in any order.

    Strided columns form groups, and the k largest keys lie in the k groups with the largest maxima. So this first
    selects groups and then keys, with a group size that makes both selections about equally large.
    """
    width = keys.shape[1]
    size = 1 << ((width // k).bit_length() - 1) // 2  # about the root of width / k
    if size > 1 and width % size == 0:
        groups = keys.view(len(keys), size, -1)
        best = _select_top_keys(groups.amax(1), k)
        where = (width - 1 - best.bitwise_and_(mask)).remainder_(groups.shape[2]).long()
        keys = groups.gather(2, where.unsqueeze(1).expand(-1, size, -1)).view(len(keys), -1)
    return _select_top_keys(keys, k)


def _select_top_keys(keys: Tensor, k: int) -> Tensor:
    if not _can_use_numpy(keys):
        return keys.topk(k, dim=1, sorted=False).values
    keys.numpy().partition(keys.shape[1] - k, axis=1)
    return keys[:, -k:]


def _sort_rows(rows: Tensor) -> Tensor:
    if not _can_use_numpy(rows):
        return rows.sort(dim=1).values
    rows.numpy().sort(axis=1)
    return rows


def _replace_zero_indices(indices: Tensor, values: Tensor) -> Tensor:
    """Return the top-k `indices`, with each index of a zero value replaced by a duplicate of a neighboring index.

    The decoder ignores duplicates, so zeros stay exactly zero instead of picking up quantization noise.
    """
    nonzero = torch.where(values != 0, indices, -1)
    first = torch.where(values != 0, indices, torch.iinfo(torch.int64).max).amin(1, keepdim=True)
    return torch.maximum(nonzero.cummax(1).values, torch.where(first > indices.amax(1, keepdim=True), 0, first))


def _pack_places(indices: Tensor, part: Part) -> Tensor:
    """Encode the top-k `indices` as Elias-Fano bytes: the low bits of all chunks, then the high bits."""
    _, high = part.sizes
    marks = torch.zeros(part.rows, 8 * high, dtype=torch.int8, device=indices.device)
    marks.scatter_(1, (indices >> part.low).add_(torch.arange(part.kept, device=indices.device)), 1)
    packed = [pack(marks, 1)]
    if part.low:
        packed.insert(0, pack(indices.to(torch.int8), part.low))  # the lowest 8 bits, at least as many as are wanted
    return torch.cat([each.view(-1) for each in packed])


def _unpack_places(packed: Tensor, part: Part) -> Tensor:
    """Decode the Elias-Fano bytes `packed` into the top-k indices within each chunk.

    Raises:
        ValueError: they are corrupt. A device cannot tell without blocking the host, and clamps them instead.
    """
    if (fused := try_decode_indices(packed, part)) is not None:
        return fused
    low, high = part.sizes
    lows, highs = torch.split(packed, [part.rows * low, part.rows * high])
    marks = unpack(highs.view(part.rows, high), 1, 8 * high)
    if not packed.is_cpu:
        hits = marks.argsort(dim=1, stable=True)[:, : part.kept].contiguous()  # a mark is -1
    elif bool((marks.sum(1, dtype=torch.int32) != -part.kept).any()):
        raise ValueError(f"corrupt top-k packet: expected {part.kept} indices in every chunk; {_SAME_CODEC}")
    else:
        hits = torch.from_numpy(numpy.flatnonzero(marks.numpy())) if _can_use_numpy(marks) else marks.view(-1).nonzero()
        hits = hits.view(part.rows, part.kept) - torch.arange(part.rows, device="cpu").mul_(8 * high).unsqueeze(1)
    indices = hits.sub_(torch.arange(part.kept, device=packed.device)) << part.low
    if part.low:
        indices.add_(unpack(lows.view(part.rows, low), part.low, part.kept).long().bitwise_and_((1 << part.low) - 1))
    if not packed.is_cpu:
        return indices.clamp_(0, part.width - 1)
    if (last := int(indices.amax())) >= part.width:
        raise ValueError(f"corrupt top-k packet: expected indices below {part.width}, got {last}; {_SAME_CODEC}")
    return indices


_SAME_CODEC = "decode with the codec and the element count that it was encoded with"
