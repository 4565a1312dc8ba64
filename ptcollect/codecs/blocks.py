"""Codecs with one scale for each block of numbers, and a code of a few bits for each number."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import ClassVar

import torch
from torch import Tensor

from ptcollect.codecs.bits import pack, packed_bytes, unpack
from ptcollect.codecs.codec import STEP, Key, Placing, book_block, parts
from ptcollect.value import whole_number


class BlockCodec(Placing):
    """A codec of one scale for each block of numbers and a code of 1 to 8 bits for each number.

    Subclass as a frozen dataclass with `bits`, a field `block`, and `quantised`; where codes do not mean themselves,
    write `numbers` as well. Packing, sizes, work in pieces that stay in cache, and books of what was lost are done for
    you.

    >>> import torch, ptcollect as pc
    >>> from dataclasses import dataclass
    >>> @dataclass(frozen=True, repr=False)
    ... class int3(pc.codecs.BlockCodec):
    ...     '''Whole numbers from -3 to 3 times a scale, in 3 bits.'''
    ...
    ...     bits = 3
    ...     block: int = 128
    ...
    ...     def quantised(self, rows):
    ...         scale = rows.abs().amax(1) / 3
    ...         return scale, (rows / scale.clamp(min=1e-30).unsqueeze(1)).round()
    >>> sync = pc.chain(pc.error_feedback(), pc.compress(int3()), pc.all_gather_avg())
    >>> grads = [torch.tensor([3.0, -1.1]), torch.tensor([3.0, -0.1])]
    >>> pc.simulate(sync, grads).trees[0]
    tensor([ 3.0000, -0.5000])
    >>> int3().wire_bytes(1024)  # 3 bits a number, and 2 bytes a block
    400
    """

    block: int
    bits: ClassVar[int]
    """Of each code, from 1 to 8."""
    scale_dtype: ClassVar[torch.dtype] = torch.bfloat16
    levels: ClassVar[float] = 1
    """The largest number that a code stands for: times its scale it must not overflow."""
    unit: ClassVar[float] = 1
    """What `numbers` must be multiplied by, beside their scale."""

    def __post_init__(self) -> None:
        whole_number(f"{self.name}(block)", self.block)

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Encode blocks.

        Args:
            rows: float32 or float64, ``[blocks, numbers]``; the last block of a tensor comes alone, and may be shorter.

        Returns:
            The scales, ``[blocks]``, not finite where some number of the block is not; and the codes, of the shape of
            `rows` and any dtype, whole numbers from ``-2**(bits-1)`` on.
        """
        raise NotImplementedError(f"{type(self).__qualname__}.quantised")

    def drawn(self, rows: Tensor, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        """The same for a codec with `draws`, by the random numbers of `generator`."""
        raise NotImplementedError(f"{type(self).__qualname__}.drawn")

    def numbers(self, codes: Tensor) -> Tensor:
        """What codes mean, in units of their scale; they may be overwritten. Unless overridden: what they are."""
        return codes

    def rounded(self, scale: Tensor) -> Tensor:
        """Scales as they travel, for codes that depend on them; no code times a finite one overflows."""
        info = torch.finfo(self.scale_dtype)
        most = scale.clamp(max=info.max / self.levels * (1 - info.eps)).add_(scale, alpha=0)  # 0 times infinity is NaN
        return most.to(self.scale_dtype).to(scale.dtype)

    def encode(self, x: Tensor, key: Key) -> Tensor:
        packet = torch.empty(self.wire_bytes(x.numel()), dtype=torch.uint8, device=x.device)
        scales = self._encoded(x, packet, key)
        if x.numel() and not float(scales.amax()) < 2.0**100:  # some sum, or a code times its scale, may overflow
            self._encoded(x, packet, key, careful=True)
        return packet

    def _encoded(self, x: Tensor, packet: Tensor, key: Key, *, careful: bool = False) -> Tensor:
        """Fill `packet`, and return the scales in it."""
        scales, places = self._parts(packet, x.numel())
        generator, done = self._make_generator(key, x.device) if self.draws else None, 0
        for group, place in zip(parts(x, self._group), places, strict=True):
            codes = place.view(torch.int8) if self.bits == 8 else torch.empty_like(group, dtype=torch.int8)
            for rows, room in zip(self._rows(group), self._rows(codes), strict=True):
                rows = rows * 2.0**-20 if careful else rows
                scale, found = self.drawn(rows, generator) if generator else self.quantised(rows)
                scales[done : done + len(rows)] = self.rounded(scale.double() * 2.0**20) if careful else scale
                room.copy_(found)
                done += len(rows)
            if self.bits < 8:
                place.copy_(pack(codes, self.bits))
        return scales

    def _make_generator(self, key: Key, device: torch.device) -> torch.Generator:
        return key.generator(device)

    def accumulate(self, packet: Tensor, into: Tensor, keep: float, alpha: float) -> None:
        places = parts(into, self._group)
        decoded = self._decoded(places if keep == 0 else _rooms(places), packet, into, alpha)
        for place, values in zip(places, decoded, strict=True):
            if keep != 0:
                (place if keep == 1 else place.mul_(keep)).add_(values)

    def add_residual(self, packet: Tensor, x: Tensor, into: Tensor, keep: float, alpha: float) -> None:
        places = parts(into, self._group)
        decoded = self._decoded(_rooms(places), packet, into, 1.0)
        for place, numbers, values in zip(places, parts(x, self._group), decoded, strict=True):
            book_block(values, numbers, place, keep, alpha)

    def _decoded(self, rooms: Sequence[Tensor], packet: Tensor, like: Tensor, alpha: float) -> Iterator[Tensor]:
        """`alpha` times the numbers in `packet`, as many as in `like`: one group after the other, each in its room."""
        scales, places = self._parts(packet, like.numel())
        # In float64 and then rounded: what a tensor times the float ``alpha * scale`` would be.
        by = alpha * self.unit
        factors = (scales.to(like.dtype) if by == 1 else scales.double().mul_(by).to(like.dtype)).unsqueeze(1)
        as_they_are = self.bits == 8 and type(self).numbers is BlockCodec.numbers  # so that nobody overwrites them
        done = 0
        for room, place in zip(rooms, places, strict=True):
            codes = place.view(torch.int8) if as_they_are else unpack(place, self.bits, len(room))
            room.copy_(self.numbers(codes))
            for rows in self._rows(room):
                rows.mul_(factors[done : done + len(rows)])
                done += len(rows)
            yield room

    @property
    def _group(self) -> int:
        """How many numbers are worked on at a time: whole blocks, and whole bytes whatever the width of codes."""
        return max(1, STEP // self.block // 8) * 8 * self.block

    def _rows(self, group: Tensor) -> list[Tensor]:
        """A matrix with a block in each row, and one of what is left."""
        rest = len(group) % self.block
        if not rest:
            return [group.view(-1, self.block)]
        whole, last = group[:-rest], group[-rest:].unsqueeze(0)
        return [whole.view(-1, self.block), last] if len(whole) else [last]

    def _parts(self, packet: Tensor, numel: int) -> tuple[Tensor, Sequence[Tensor]]:
        """The scales in a packet of `numel` numbers, and the codes of each group."""
        head = self._head_bytes(numel)
        return packet[:head].view(self.scale_dtype), parts(packet[head:], packed_bytes(self._group, self.bits))

    def wire_bytes(self, numel: int) -> int:
        return self._head_bytes(numel) + packed_bytes(numel, self.bits)

    def _head_bytes(self, numel: int) -> int:
        return self.scale_dtype.itemsize * -(-numel // self.block)


def _rooms(places: Sequence[Tensor]) -> Sequence[Tensor]:
    """One room, as long as each of `places` in turn; the first of those is the longest."""
    if not places:
        return ()
    room = torch.empty_like(places[0])
    return [room if len(place) == len(room) else room[: len(place)] for place in places]
