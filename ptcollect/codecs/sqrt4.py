"""`sqrt4`: dithered 4-bit codes that stand for signed powers, for links on which `sqrt8` is still too slow."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.codecs.codec import Codec, read_seed
from ptcollect.codecs.dither import Blocks, Dithered, get_variant, round_to_codes, round_top, select_by_mode, to_float
from ptcollect.kernels.dither_format import (
    MEAN_4,
    MEAN_SHIFT,
    MIN_PHASE,
    OPPOSITE_FACTOR,
    OUTLIER,
    OUTLIER_GAP,
    OUTLIER_SPAN,
    OUTLIER_UNITS,
    POWER_2,
    SQRT4,
)
from ptcollect.kernels.hop import Format, Kind


def sqrt4(block: int = 32, *, seed: int | None = None) -> Codec:
    """4.5 bits per element, rounded without bias as by `sqrt8`, with codes from -8 to 7 and 2 bytes per block.

    A block takes the power 4 if the geometric mean of its nonzero elements is below about 1/23 of the largest, where
    none counts as less than 1/512 of it. It takes the power 8 if most of them are below 1/65536. In such blocks, the
    largest element has its own code. Zeros stay zero. A block with only one nonzero magnitude, such as a scalar's, is
    rounded to the nearest level, which is within 2.4 %. Weights are always rounded to nearest, as by `sqrt8`. The
    largest weight of a block is then off by up to 11 %, and so are nearly equal ones, such as the gains of a norm.

    The short name ``"sqrt4"`` has no `error_feedback`, and therefore no state. It is much less accurate than
    ``"sqrt8"``, so use it only where the link still limits the step.

    Args:
        block: elements per scale; packets are ceil(numel / 2) + 2 ceil(numel / block) bytes. The fused kernels need
            an even number.
        seed: selects the hash from which the dither comes; it must be the same on all ranks.

    Returns:
        A codec for `compress`; also known as ``"sqrt4"``.

    Raises:
        ValueError: `block` is not positive.

    Source: as for `sqrt8`; the signed scale is that of ggml's format Q4_0.

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.sqrt4()
    >>> x = torch.tensor([1000.0, -2.6, 0.1])
    >>> packet = codec.encode(x, pc.codecs.Key(0, "w", 0, 0))
    >>> [f"{value:.3g}" for value in codec.decode(packet, 3, torch.float32)]
    ['1.02e+03', '-2.07', '0.117']
    >>> codec.wire_bytes(32)
    18
    """
    return _Sqrt4(block, read_seed("sqrt4", seed))


@dataclass(frozen=True, repr=False)
class _Sqrt4(Dithered):
    """Codes range from -8 to 7, so the top has the sign that makes the largest element's code negative.

    Above the power 2, the highest levels are too far apart for that element, and code -8 stands for the top itself.
    """

    name = "sqrt4"
    bits = 4
    _layout = SQRT4
    _units = SQRT4.units_2, SQRT4.units_4, SQRT4.units_8, OUTLIER_UNITS
    block: int = 32
    seed: int = 0

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        sizes = rows.abs()
        blocks = Blocks.measure(sizes, self._salt)
        largest = to_float(blocks.largest)
        positive, negative = rows.amax(1, keepdim=True), rows.amin(1, keepdim=True).neg_()
        opposite = torch.minimum(positive, negative).clamp_(min=0).abs_()
        modes = blocks.limit_modes(_choose_modes(blocks, sizes, opposite), nearest=self._nearest)
        tops = _choose_tops(blocks, modes, opposite, nearest=self._nearest)
        inverse_units = select_by_mode(modes, self._units) / to_float(tops)
        phases = blocks.choose_phases(fitted=_fit_phases(largest * inverse_units), nearest=self._nearest)

        is_flipped = positive > negative
        signed = rows * (1 - 2 * is_flipped.float())
        codes = round_to_codes(sizes.mul_(inverse_units), modes, phases).copysign_(signed).clamp_(max=7)
        codes.masked_fill_(signed == largest.neg().masked_fill_(modes == POWER_2, torch.nan), -8)
        headers = self._build_headers(blocks, tops | is_flipped.int() << 31, modes, phases)
        return (headers >> 16).short().view(torch.bfloat16), codes.masked_fill_(blocks.lack_codes(), 0)

    def _widen(self, levels: Tensor, codes: Tensor, modes: Tensor, offsets: Tensor) -> Tensor:
        tops = select_by_mode(modes, self._units).copysign(codes)
        return torch.where(codes.abs() == 8, tops, super()._widen(levels, codes, modes, offsets))

    def _pack_codes(self, codes: Tensor) -> Tensor:
        # Adjacent codes share a byte, so that the Triton kernel needs no second launch to pack them.
        packed = codes[::2] & 15
        packed[: len(codes) // 2].add_(codes[1::2], alpha=16)
        return packed.view(torch.uint8)

    def _unpack_codes(self, packed: Tensor, numel: int) -> Tensor:
        signed = packed.view(torch.int8)
        return torch.stack([signed * 16, signed], 1).bitwise_right_shift_(4).view(-1)[:numel]

    @functools.cached_property
    def fused_format(self) -> Format | None:
        has_kernel = self.block % 2 == 0 and not self._changes_format_of(_Sqrt4)
        if not has_kernel:
            return None
        return Format(Kind.SQRT4, self._group, self.block, nearest=self._nearest, salt=self._salt)

    def _adapt(self, *, to_weights: bool) -> Codec:
        kind = _NearestSqrt4 if to_weights else _Sqrt4
        return get_variant(kind, self.block, self.seed) if self.is_builtin else self


class _NearestSqrt4(_Sqrt4):
    name = "sqrt4"
    _nearest = True


def _choose_modes(blocks: Blocks, sizes: Tensor, opposite: Tensor) -> Tensor:
    """Return the mode of each block. `opposite` is the largest magnitude whose sign is not the largest element's."""
    nonzero = sizes.view(torch.int32).clamp(max=1).sum(1, keepdim=True)
    total = blocks.distances.clamp(max=SQRT4.span_4).bitwise_right_shift_(MEAN_SHIFT).sum(1, keepdim=True)
    is_wide = total > nonzero * (MEAN_4 >> MEAN_SHIFT)
    modes = is_wide.int() + (2 * (blocks.distances > SQRT4.span_8).sum(1, keepdim=True) > nonzero)
    gap = (blocks.distances - 1).bitwise_and_(0x7FFFFFFF).amin(1, keepdim=True)  # a distance of 0 comes last
    is_alone = (gap >= OUTLIER_GAP) & (opposite != to_float(blocks.largest))
    return modes.masked_fill_(is_wide & is_alone & (blocks.span <= OUTLIER_SPAN), OUTLIER)


def _choose_tops(blocks: Blocks, modes: Tensor, opposite: Tensor, *, nearest: bool) -> Tensor:
    """Return the bits of each block's top, without its sign."""
    needed = torch.maximum(blocks.largest, (opposite * OPPOSITE_FACTOR).view(torch.int32))
    rounded = round_top(needed, SQRT4, nearest=nearest)  # if it is rounded down, 72 units still have the code 8
    # Where the top stands for the largest element, nearest rounding would bias that element by up to 11 %.
    noise = (blocks.hash & 0xFFFF).int() << (SQRT4.top_shift - 16)  # the phase has other bits of the hash
    return torch.where(modes == POWER_2, rounded, blocks.largest + noise) & -(1 << SQRT4.top_shift)


def _fit_phases(sizes: Tensor) -> Tensor:
    """Return the phases at which `sizes`, of 30 to 72 units, are levels c (c - 1 + 2 f) of the power 2."""
    codes = 6 + (sizes > 6 * 7).float() + (sizes > 7 * 8).float()
    return ((sizes / codes - codes + 1) * 0.5).clamp_(MIN_PHASE, 1 - MIN_PHASE)
