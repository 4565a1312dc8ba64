"""`NarrowDithered`: the headers and codes of `sqrt5` and `sqrt4`, which differ only in their width."""

from __future__ import annotations

import torch
from torch import Tensor

from ptcollect.codecs.dither import Blocks, Dithered, round_to_codes, round_top, select_by_mode, to_float
from ptcollect.kernels.dither_format import (
    MEAN_4,
    MEAN_SHIFT,
    MIN_PHASE,
    OUTLIER,
    OUTLIER_GAP,
    OUTLIER_SPAN,
    POWER_2,
    Layout,
)


class NarrowDithered(Dithered):
    """Base class of the dithered codecs with few codes and a header of 16 bits.

    There is one more negative code than positive ones, so the top has the sign that makes the largest element's code
    negative. Above the power 2, the highest levels are too far apart for that element, and the lowest code stands for
    the top itself. The codes are packed as consecutive fields, the first in the lowest bits.
    """

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        layout, nearest = self._layout, self._nearest
        sizes = rows.abs()
        blocks = Blocks.measure(sizes, self._salt)
        largest = to_float(blocks.largest)
        positive, negative = rows.amax(1, keepdim=True), rows.amin(1, keepdim=True).neg_()
        opposite = torch.minimum(positive, negative).clamp_(min=0).abs_()
        modes = blocks.limit_modes(_choose_modes(blocks, sizes, opposite, layout), nearest=nearest)
        tops = _choose_tops(blocks, modes, opposite, layout, nearest=nearest)
        inverse_units = select_by_mode(modes, layout.units) / to_float(tops)
        phases = blocks.choose_phases(fitted=_fit_phases(largest * inverse_units, layout), nearest=nearest)

        is_flipped = positive > negative
        signed = rows * (1 - 2 * is_flipped.float())
        codes = round_to_codes(sizes.mul_(inverse_units), modes, phases).copysign_(signed)
        # Only near the largest float, where the top cannot be rounded up, is a code ever below the lowest.
        codes.clamp_(-layout.max_code, layout.max_code - 1)
        codes.masked_fill_(signed == largest.neg().masked_fill_(modes == POWER_2, torch.nan), -layout.max_code)
        headers = self._build_headers(blocks, tops | is_flipped.int() << 31, modes, phases)
        return (headers >> 16).short().view(torch.bfloat16), codes.masked_fill_(blocks.lack_codes(), 0)

    def _widen(self, levels: Tensor, codes: Tensor, modes: Tensor, offsets: Tensor) -> Tensor:
        tops = select_by_mode(modes, self._layout.units).copysign(codes)
        return torch.where(codes.abs() == self._layout.max_code, tops, super()._widen(levels, codes, modes, offsets))


def _choose_modes(blocks: Blocks, sizes: Tensor, opposite: Tensor, layout: Layout) -> Tensor:
    """Return the mode of each block. `opposite` is the largest magnitude whose sign is not the largest element's."""
    nonzero = sizes.view(torch.int32).clamp(max=1).sum(1, keepdim=True)
    total = blocks.distances.clamp(max=layout.span_4).bitwise_right_shift_(MEAN_SHIFT).sum(1, keepdim=True)
    is_wide = total > nonzero * (MEAN_4 >> MEAN_SHIFT)
    modes = is_wide.int() + (2 * (blocks.distances > layout.span_8).sum(1, keepdim=True) > nonzero)
    gap = (blocks.distances - 1).bitwise_and_(0x7FFFFFFF).amin(1, keepdim=True)  # a distance of 0 comes last
    is_alone = (gap >= OUTLIER_GAP) & (opposite != to_float(blocks.largest))
    return modes.masked_fill_(is_wide & is_alone & (blocks.span <= OUTLIER_SPAN), OUTLIER)


def _choose_tops(blocks: Blocks, modes: Tensor, opposite: Tensor, layout: Layout, *, nearest: bool) -> Tensor:
    """Return the bits of each block's top, without its sign."""
    needed = torch.maximum(blocks.largest, (opposite * layout.opposite_factor).view(torch.int32))
    rounded = round_top(needed, layout, nearest=nearest)
    # Where the top stands for the largest element, nearest rounding would bias that element by up to 11 %.
    noise = (blocks.hash & 0xFFFF).int() << (layout.top_shift - 16)  # the phase has other bits of the hash
    return torch.where(modes == POWER_2, rounded, blocks.largest + noise) & -(1 << layout.top_shift)


def _fit_phases(sizes: Tensor, layout: Layout) -> Tensor:
    """Return the phases f at which the largest magnitudes `sizes` are levels c (c - 1 + 2 f) of the power 2.

    The top is less than 1.25 times what the block needs, so c is one of the four highest codes.
    """
    codes = torch.full_like(sizes, layout.max_code - 3)
    for code in range(layout.max_code - 3, layout.max_code):
        codes += sizes > code * (code + 1)
    return ((sizes / codes - codes + 1) * 0.5).clamp_(MIN_PHASE, 1 - MIN_PHASE)
