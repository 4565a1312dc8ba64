"""The largest numbers of every chunk, with their places in one byte each: top-k for a few thousandths of the bytes."""

from __future__ import annotations

import functools
from dataclasses import dataclass, field, replace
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
except ImportError:  # torch does without, and so does this, more slowly
    numpy = None  # type: ignore[assignment]


class Part(NamedTuple):
    """Chunks of one width, and how many bytes each of them takes."""

    start: int
    """Position of the first number."""
    rows: int
    width: int
    kept: int
    """Numbers that each chunk sends."""
    low: int
    """Bits of a place that travel as they are; those above are counted in unary."""

    @property
    def sizes(self) -> tuple[int, int]:
        """Bytes of a chunk's low bits and of its high ones."""
        low = packed_bytes(self.kept, self.low) if self.low else 0
        return low, packed_bytes(self.kept + ((self.width - 1) >> self.low), 1)


@dataclass(frozen=True, repr=False)
class ChunkedTopK(Placing):
    """See `topk` with `chunk`. A packet is the places of all chunks, then the values there, encoded by `values`.

    Places are ascending, in the code of Elias and Fano: each one's low bits as they are, and its high bits h as a 1 at
    position h + i of a row of bits, for the i-th place. That is at most half a bit a place above the least possible.

    Source: Elias 1974, Efficient storage and retrieval by content and address of static files; Fano 1971.
    """

    name = "topk"
    max_encodings = 2
    ratio: float
    chunk: int
    values: str | Codec | None = field(default=None, metadata=OPAQUE)

    def __post_init__(self) -> None:
        _ = self.codec  # a name that does not exist is an error now

    @functools.cached_property
    def codec(self) -> Codec:
        """What encodes the values; for signs and 2 bits one scale a chunk."""
        if self.values == "sign":
            return ShortSign(self.kept)
        if self.values == "int2":
            return Int2(self.kept, ratio=1.4, threshold=1.1)  # the largest numbers of a chunk are nearly alike
        return value_codec(self.values)

    @property
    def kept(self) -> int:
        """The number of elements that a whole chunk sends."""
        return self._part(0, 1, self.chunk).kept

    @property
    def draws(self) -> bool:  # type: ignore[override]
        """Whether its codec for values does."""
        return self.codec.draws

    def scaled(self, scale: float) -> Codec:
        values = self.codec.scaled(scale)
        return self if values is self.codec else replace(self, values=values)

    def limit_chunk(self, numel: int) -> Codec:
        return replace(self, chunk=numel) if numel < self.chunk else self

    def parts(self, numel: int) -> list[Part]:
        """The whole chunks, then what is left."""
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
        """Return the indices and the values in `packet`. Where an index repeats, its further values are zero."""
        check_packet(packet, self.wire_bytes(numel), numel)
        parts = self.parts(numel)
        if not parts:
            return packet.new_empty(0, dtype=torch.int64), packet.new_empty(0, dtype=dtype)
        head, counts = self._head_bytes(numel), [part.rows * part.kept for part in parts]
        # A copy, since values need not start at a multiple of their size.
        values = self.codec.decode(packet[head:].clone(), sum(counts), dtype)
        start, found = 0, []
        for part, chosen in zip(parts, torch.split(values, counts), strict=True):
            stop = start + part.rows * sum(part.sizes)
            places = _unpack_places(packet[start:stop], part)
            again = places[:, 1:] == places[:, :-1]
            chosen.view(part.rows, part.kept)[:, 1:].masked_fill_(again, 0)  # one that is told again counts once
            places += torch.arange(part.rows, device=packet.device).mul_(part.width).add_(part.start).unsqueeze(1)
            found.append(places.view(-1))
            start = stop
        return torch.cat(found), values


def _select(rows: Tensor, part: Part) -> tuple[Tensor, Tensor]:
    places, chosen = largest(rows, part.kept)
    return _pack_places(places, part), chosen.view(-1)


def largest(rows: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """The `k` largest magnitudes of each row: their places, ascending, as int64, and the numbers there.

    Of equal ones those that come first. Magnitudes are compared as float32 with as many bits less as a place has: the
    place stands there in the key, so keys are unique and are the answer at once. A row with fewer numbers that are not
    zero has places more than once.
    """
    width = rows.shape[1]
    mask = (1 << (width - 1).bit_length()) - 1
    last = torch.arange(width - 1, -1, -1, dtype=torch.int32, device=rows.device)
    found = []
    # Fresh memory costs more than the work.
    room = torch.empty_like(rows[: max(1, get_step(rows) // width)], dtype=torch.int32)
    for part in torch.split(rows, len(room)):
        bits = part.to(torch.float32).view(torch.int32)
        keys = torch.bitwise_and(bits, 0x7FFFFFFF & ~mask, out=room[: len(part)]).bitwise_or_(last)
        places = _sorted((width - 1) - _largest(keys, k, mask).bitwise_and_(mask)).long()
        values = part.gather(1, places)
        if not (rows.is_cpu and bool(values.all())):
            places = _without_zeros(places, values)
            values = part.gather(1, places)
        found.append((places, values))
    places, values = (torch.cat(each) for each in zip(*found, strict=True))
    return places, values


def _by_numpy(rows: Tensor) -> bool:
    """Whether numpy can work on it: it sorts and selects along rows ten times as fast as torch on a CPU."""
    return bool(numpy) and rows.is_cpu


def _largest(keys: Tensor, k: int, mask: int) -> Tensor:
    """The `k` largest keys of each row, in any order.

    Columns that are far apart form groups, so many that as much is left in the first step as in the second: the k
    largest keys stand in the k groups whose largest keys are largest.
    """
    width = keys.shape[1]
    size = 1 << ((width // k).bit_length() - 1) // 2  # about the root of width / k
    if size > 1 and width % size == 0:
        groups = keys.view(len(keys), size, -1)
        best = _selected(groups.amax(1), k)
        where = (width - 1 - best.bitwise_and_(mask)).remainder_(groups.shape[2]).long()
        keys = groups.gather(2, where.unsqueeze(1).expand(-1, size, -1)).view(len(keys), -1)
    return _selected(keys, k)


def _selected(keys: Tensor, k: int) -> Tensor:
    if not _by_numpy(keys):
        return keys.topk(k, dim=1, sorted=False).values
    keys.numpy().partition(keys.shape[1] - k, axis=1)
    return keys[:, -k:]


def _sorted(rows: Tensor) -> Tensor:
    if not _by_numpy(rows):
        return rows.sort(dim=1).values
    rows.numpy().sort(axis=1)
    return rows


def _without_zeros(places: Tensor, chosen: Tensor) -> Tensor:
    """`places` with the one before told again where a chosen number is zero: noise there would cost energy."""
    some = torch.where(chosen != 0, places, -1)
    first = torch.where(chosen != 0, places, torch.iinfo(torch.int64).max).amin(1, keepdim=True)
    return torch.maximum(some.cummax(1).values, torch.where(first > places.amax(1, keepdim=True), 0, first))


def _pack_places(places: Tensor, part: Part) -> Tensor:
    """The low bits of all chunks, then the high ones, as bytes."""
    _, high = part.sizes
    marks = torch.zeros(part.rows, 8 * high, dtype=torch.int8, device=places.device)
    marks.scatter_(1, (places >> part.low).add_(torch.arange(part.kept, device=places.device)), 1)
    packed = [pack(marks, 1)]
    if part.low:
        packed.insert(0, pack(places.to(torch.int8), part.low))  # the lowest 8 bits, at least as many as are wanted
    return torch.cat([each.view(-1) for each in packed])


def _unpack_places(packed: Tensor, part: Part) -> Tensor:
    """Return the indices within each chunk.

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
        hits = torch.from_numpy(numpy.flatnonzero(marks.numpy())) if _by_numpy(marks) else marks.view(-1).nonzero()
        hits = hits.view(part.rows, part.kept) - torch.arange(part.rows, device="cpu").mul_(8 * high).unsqueeze(1)
    places = hits.sub_(torch.arange(part.kept, device=packed.device)) << part.low
    if part.low:
        places.add_(unpack(lows.view(part.rows, low), part.low, part.kept).long().bitwise_and_((1 << part.low) - 1))
    if not packed.is_cpu:
        return places.clamp_(0, part.width - 1)
    if (last := int(places.amax())) >= part.width:
        raise ValueError(f"corrupt top-k packet: expected indices below {part.width}, got {last}; {_SAME_CODEC}")
    return places


_SAME_CODEC = "decode with the codec and the element count that it was encoded with"
