r"""`Dithered`: the unbiased rounding of `sqrt8`, `sqrt5` and `sqrt4`, which needs no state and no step count.

Each block has a *power* p of 2, 4 or 8, which grows with the range of its magnitudes, and a *phase* f in (0, 1). Code c
covers the magnitudes from (c - 1 + f)**p to (c + f)**p units. Its *level* is the sum of the slopes of t**p at f, f + 1,
..., f + c - 1. The mean of that level over f is the magnitude itself, and code 0 is exactly zero.

This is subtractive dither: the decoder reads f from the block's header, so the error is that of nearest rounding, and
not the larger one of stochastic rounding. The phase is a hash of the block, so it changes whenever the gradient does.
Encoding a decoded block again therefore adds a new error, under which weights would drift. For them, `sqrt8` and
`sqrt4` have a variant with the power 2 and the phase 1/2. That is nearest rounding, which encodes a decoded block to
itself.

kernels/dither_format.py has the layout of the headers, and the constants.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from ptcollect.codecs.blocks import BlockCodec, multiply_scales
from ptcollect.codecs.codec import Codec
from ptcollect.foundation.value import fingerprint
from ptcollect.kernels.dither_format import (
    HASH_FACTOR_1,
    HASH_FACTOR_2,
    INFINITE,
    MIN_HUGE,
    MIN_LARGEST,
    MIN_PHASE,
    MIN_WIDE,
    OCTAVE,
    PHASE_BITS,
    POWER_2,
    POWER_8,
    QUIET_NAN,
    Layout,
)

_UINT32 = 0xFFFFFFFF


class Blocks(NamedTuple):
    """The measures of some blocks. A loss scale that is a power of two changes only `largest`."""

    largest: Tensor
    """A column with the bits of each block's largest magnitude."""
    distances: Tensor
    """How far each element is below that magnitude, and 0 for a zero."""
    span: Tensor
    """A column with the largest distance."""
    hash: Tensor
    """A column of 32 bits each."""

    @classmethod
    def measure(cls, sizes: Tensor, salt: int) -> Blocks:
        """Measure the rows of float32 magnitudes `sizes`; `salt` selects the hash function."""
        bits = sizes.view(torch.int32)
        largest = bits.amax(1, keepdim=True)
        distances = (largest - bits).mul_(bits.clamp(max=1))
        # In a plain sum, the small changes of bfloat16 values would often cancel, and repeat a phase.
        odd_numbers = torch.arange(1, 2 * bits.shape[1], 2, dtype=torch.int32, device=bits.device)
        total = (distances * odd_numbers).sum(1, keepdim=True, dtype=torch.int32)  # it wraps, alike in any order
        mixed = total.long() + (largest & (OCTAVE - 1))
        mixed = (mixed + salt if salt else mixed) & _UINT32
        mixed = (mixed ^ mixed >> 16) * HASH_FACTOR_1 & _UINT32
        mixed = (mixed ^ mixed >> 15) * HASH_FACTOR_2 & _UINT32
        return cls(largest, distances, distances.amax(1, keepdim=True), mixed)

    def choose_phases(self, fitted: Tensor | float, *, nearest: bool) -> Tensor:
        """Return the hashed phases, or the `fitted` ones, with which a level is closest to the largest magnitude.

        A block is fitted if it has only that magnitude, as a scalar with its padding has, or if it could overflow.
        With `nearest`, 1/2 replaces the hash.
        """
        hashed = (self.hash >> (32 - PHASE_BITS)).float().mul_(2 * MIN_PHASE).add_(MIN_PHASE)
        return torch.where(
            (self.span == 0) | (self.largest >= MIN_HUGE), fitted, hashed.fill_(0.5) if nearest else hashed
        )

    def limit_modes(self, modes: Tensor, *, nearest: bool) -> Tensor:
        """Return `modes`, with the power 2 for the blocks that are too small or too large for another, or `nearest`."""
        if nearest:
            return torch.full_like(modes, POWER_2)
        return modes.masked_fill((self.largest < MIN_WIDE) | (self.largest >= MIN_HUGE), POWER_2)

    def lack_codes(self) -> Tensor:
        """Return which blocks are too small to be sent, or not finite. All their codes are 0."""
        return (self.largest < MIN_LARGEST) | (self.largest >= INFINITE)


class Dithered(BlockCodec):
    """Base class of codecs with dithered codes, whose scale is a header; `quantised` returns its bits as a float."""

    needs_feedback = False
    _sums_blocks = False
    _keeps_zeros = True
    _layout: ClassVar[Layout]
    _nearest: ClassVar[bool] = False
    """Whether this is the variant for weights. It is a subclass, so that the codec has no further option."""

    seed: int

    @functools.cached_property
    def _salt(self) -> int:
        """31 bits that stand for the seed. They are a hash, so that close seeds do not share the phases of blocks."""
        return int.from_bytes(fingerprint(str(self.seed))[:4], "little") >> 1 if self.seed else 0

    def _reseed(self, number: int) -> Codec:
        return replace(self, seed=self.seed + number % 2**64)  # type: ignore[call-arg]  # all subclasses have it

    def _quantise_safely(self, rows: Tensor, generator: torch.Generator | None) -> tuple[Tensor, Tensor]:
        if rows.dtype != torch.float32:
            limit = torch.finfo(torch.float32).max
            rows = rows.clamp(-limit, limit).add_(rows, alpha=0).float()  # 0 times infinity is NaN
        return self.quantised(rows)

    def _build_headers(self, blocks: Blocks, tops: Tensor, modes: Tensor, phases: Tensor) -> Tensor:
        """Return the bits of the headers, as those of a float32."""
        layout = self._layout
        headers = tops | modes << layout.mode_shift | (phases * layout.phases).int() << layout.phase_shift
        headers.masked_fill_(blocks.largest < MIN_LARGEST, 0)
        return headers.masked_fill_(blocks.largest >= INFINITE, QUIET_NAN).squeeze(1)

    def _decode_spans(self, buffers: Sequence[Tensor], packet: Tensor, like: Tensor, alpha: float) -> Iterator[Tensor]:
        layout = self._layout
        scales, places = self._parts(packet, like)
        headers = scales.float().view(torch.int32).unsqueeze(1)
        modes = headers >> layout.mode_shift & 3
        indices = headers >> layout.phase_shift & layout.phases
        offsets = (indices - layout.phases // 2).float().mul_(2 / layout.phases)  # 2 f - 1
        units = to_float(headers & -(1 << layout.top_shift)) * select_by_mode(modes, [1 / n for n in layout.units])
        factors = multiply_scales(units, alpha, like.dtype)
        stop = 0
        for buffer, place in zip(buffers, places, strict=True):
            codes = self.numbers(self._unpack_codes(place, len(buffer)))
            for code_rows, rows in zip(self._rows(codes.float()), self._rows(buffer), strict=True):
                at = slice(stop, stop + len(rows))
                levels = code_rows.abs().add_(offsets[at]).mul_(code_rows)  # c (c - 1 + 2 f)
                levels = _update_rows(levels, modes[at] != POWER_2, self._widen, code_rows, modes[at], offsets[at])
                torch.mul(levels, factors[at], out=rows)
                stop = at.stop
            yield buffer

    def _widen(self, levels: Tensor, codes: Tensor, modes: Tensor, offsets: Tensor) -> Tensor:
        """Return the levels of the powers 4 and 8, given the `levels` q that the `codes` have with the power 2.

        A sum of slopes is B(c + f) - B(f), with the Bernoulli polynomial B of degree p. Up to a constant, B(t) is s,
        s**2 or s**4 - 4/3 s**3 + 2/3 s**2 in s = t (t - 1). That is w = f (f - 1) at f, and q + w at c + f.
        """
        q, w = levels.abs(), (offsets * offsets - 1) * 0.25
        cubic = (q + (w * 4 - 4 / 3)).mul_(q).add_((w * 6 - 4) * w + 2 / 3)
        cubic.mul_(q).add_(((w * 4 - 4) * w + 4 / 3) * w)
        # A level near 0 is a difference of larger terms, whose rounding must not change its sign.
        return torch.where(modes == POWER_8, cubic, q.add_(w * 2)).abs_().mul_(levels)


@functools.lru_cache(maxsize=256)
def get_variant(kind: Callable[[int, int], Dithered], block: int, seed: int) -> Dithered:
    """Return one codec of the class `kind` for all steps, so that its cached properties last."""
    return kind(block, seed)


def round_top(bits: Tensor, layout: Layout, *, nearest: bool) -> Tensor:
    """Round the magnitudes `bits` up to a top, or to the `nearest` one, which a decoded block then gets again."""
    step = 1 << layout.top_shift
    return (bits.clamp(max=INFINITE - step) + (step // 2 if nearest else step - 1)) & -step


def round_to_codes(sizes: Tensor, modes: Tensor, phases: Tensor) -> Tensor:
    """Return the codes, as floats, of the rows of magnitudes `sizes`, which are in units.

    A root only finds the nearest threshold, and a comparison with that threshold decides. So every device and kernel
    gives the same codes, with any root that is off by less than 1/2.
    """
    nearest = _repeat_by_power(torch.sqrt, sizes, modes).add_(0.5 - phases).trunc_()
    thresholds = _repeat_by_power(torch.square, nearest + phases, modes)
    return nearest.add_(thresholds.lt_(sizes))


def _repeat_by_power(operation: Callable[[Tensor], Tensor], rows: Tensor, modes: Tensor) -> Tensor:
    """Apply `operation` once to the rows of the power 2, twice for the power 4, and three times for the power 8."""
    rows = _update_rows(operation(rows), modes != POWER_2, operation)
    return _update_rows(rows, modes == POWER_8, operation)


def _update_rows(rows: Tensor, chosen: Tensor, change: Callable[..., Tensor], *operands: Tensor) -> Tensor:
    """Return `rows`, which may be overwritten, with the `chosen` ones replaced by ``change(rows, *operands)``."""
    if not rows.is_cpu:  # finding the chosen rows would block the host
        return torch.where(chosen, change(rows, *operands), rows)
    indices = chosen.view(-1).nonzero().view(-1)
    if len(indices):
        rows.index_copy_(0, indices, change(*(each.index_select(0, indices) for each in (rows, *operands))))
    return rows


def select_by_mode(modes: Tensor, values: Sequence[float]) -> Tensor:
    """Return ``values[modes]`` in float32, without copying a table to the device."""
    selected = torch.full_like(modes, values[0], dtype=torch.float32)
    for mode, value in enumerate(values[1:], 1):
        selected.masked_fill_(modes == mode, value)
    return selected


def to_float(bits: Tensor) -> Tensor:
    """View the int32 `bits` as a float32."""
    return bits.view(torch.float32)
