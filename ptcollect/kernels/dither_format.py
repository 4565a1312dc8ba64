"""The constants of the formats of `sqrt8`, `sqrt5` and `sqrt4`, whose mathematics is in codecs/dither.py.

The eager code and the Triton kernels read them here, and dither.h repeats them under the same names. Magnitudes
are handled as the bits of a float32, so the difference of two, their *distance*, is close to the logarithm of their
ratio.
"""

from __future__ import annotations

from typing import NamedTuple

OCTAVE = 1 << 23  # the distance of a factor of two
INFINITE, QUIET_NAN = 0x7F800000, 0x7FC00000
MIN_LARGEST = (127 - 112) * OCTAVE  # a block below it becomes zeros, because its unit would be subnormal
MIN_WIDE = (127 - 64) * OCTAVE  # the same limit for the powers 4 and 8, whose units are up to 2**56 times smaller
MIN_HUGE = (127 + 126) * OCTAVE  # from here on, a level above the largest element could overflow

POWER_2, POWER_4, POWER_8, OUTLIER = range(4)  # the modes of a block; sqrt8 lacks the last

HASH_FACTOR_1, HASH_FACTOR_2 = 0x2C1B3C6D, 0x297A2D39  # odd and dense, so that each bit changes the higher ones
PHASE_BITS = 15  # with more, the threshold above the last code would be within the rounding error of the top
MIN_PHASE = 2.0 ** -(PHASE_BITS + 1)


class Layout(NamedTuple):
    """The header of a block: a float, whose lowest bits are replaced by 2 bits of mode and the index of the phase.

    The shifts count in a float32, of which sqrt5 and sqrt4 send the upper half. The header is finite if the block is.
    """

    top_shift: int
    """The lowest bit of the top, which is about the block's largest magnitude."""
    mode_shift: int
    phase_shift: int
    phases: int
    """The number of phases, and the mask of their index. It is odd, so that 1/2 is among them."""
    span_4: int
    """The distance beyond which a nonzero element calls for the power 4. For sqrt8, one such element decides."""
    span_8: int
    """The same for the power 8."""
    max_code: int
    """The largest magnitude of a code."""
    units: tuple[float, ...]
    """The top in the block's units, by mode."""

    @property
    def opposite_factor(self) -> float:
        """The room that a narrow format needs for the sign opposite to the largest element's, which lacks one code."""
        return self.max_code**2 / (self.max_code - 1) ** 2


# A power gives way to the next about where its first code is larger than the smallest element.
SQRT8 = Layout(10, 8, 0, 255, 14 * OCTAVE, 30 * OCTAVE, 127, (127.0**2, 127.0**4, 127.0**8))

# The rest is for the narrow formats, sqrt5 and sqrt4.
MEAN_4 = 9 * OCTAVE // 2  # a count alone would miss blocks of many fairly small elements, which matter to AdamW
MEAN_SHIFT = 20  # distances are summed in eighths of an octave, so that 2**20 of them fit an int32
# In the mode OUTLIER, all other elements are more than OUTLIER_GAP below the largest, and their codes, of the power 4,
# cover only that range. Beside an input column 10,000 times as large as the rest, that halves the loss. A larger gap
# would serve that case better, but fit so few blocks of distilgpt2 that AdamW's error would rise by 8 %.
OUTLIER_GAP = 6 * OCTAVE
OUTLIER_SPAN = 28 * OCTAVE  # a wider block is better off with the power 8


def _build_narrow_layout(bits: int) -> Layout:
    max_code = 1 << (bits - 1)
    # The top has only 2 bits of mantissa. Above the power 2 it may be rounded down, from up to 1.25 times its value.
    units_4 = (max_code - 1) ** 4 / 1.25
    units_8 = (max_code - 1) ** 8 / 1.25
    units = float(max_code**2), units_4, units_8, 2 ** (OUTLIER_GAP // OCTAVE) * units_4
    # A few tiny elements, as of nearly dead units, must not raise the power here: each step doubles the others' error.
    # So the power 8 needs more than half of the nonzero elements beyond its span. The power 4 needs a mean distance
    # above MEAN_4, in which none counts as more than its span. That is twice MEAN_4, so more than half always suffice.
    return Layout(21, 19, 16, 7, 9 * OCTAVE, 16 * OCTAVE, max_code, units)


SQRT5 = _build_narrow_layout(5)
SQRT4 = _build_narrow_layout(4)
