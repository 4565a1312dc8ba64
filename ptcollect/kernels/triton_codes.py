"""Quantizes and decodes a tile in Triton, as dither.h and hop.c do.

A tile has the shape (PARTS, ROWS, LANES) here, and a value of each block has (1, ROWS, 1); see triton_tiles.py.
"""

import triton
import triton.language as tl

from ptcollect.kernels import dither_format as dither
from ptcollect.kernels.triton_arithmetic import (
    INT8,
    SIGN_BIT,
    SQRT4,
    SQRT5,
    SQRT8,
    _divide,
    _magnitude,
    _multiply,
    _to_bits,
    _to_float,
)

# Adding this rounds a small float to an integer, which is then in the sum's low bits. A conversion would be slower.
ROUNDER = tl.constexpr(1.5 * 2**23)
OCTAVE, INFINITE, QUIET_NAN = map(tl.constexpr, (dither.OCTAVE, dither.INFINITE, dither.QUIET_NAN))
MIN_LARGEST, MIN_WIDE, MIN_HUGE = map(tl.constexpr, (dither.MIN_LARGEST, dither.MIN_WIDE, dither.MIN_HUGE))
POWER_2, POWER_8 = map(tl.constexpr, (dither.POWER_2, dither.POWER_8))
HASH_FACTOR_1, HASH_FACTOR_2 = map(tl.constexpr, (dither.HASH_FACTOR_1, dither.HASH_FACTOR_2))
PHASE_BITS, MIN_PHASE = map(tl.constexpr, (dither.PHASE_BITS, dither.MIN_PHASE))
MEAN_4, MEAN_SHIFT = map(tl.constexpr, (dither.MEAN_4, dither.MEAN_SHIFT))
OUTLIER, OUTLIER_GAP, OUTLIER_SPAN = map(tl.constexpr, (dither.OUTLIER, dither.OUTLIER_GAP, dither.OUTLIER_SPAN))
SQRT8_TOP_STEP, NARROW_TOP_STEP = (tl.constexpr(1 << layout.top_shift) for layout in (dither.SQRT8, dither.SQRT4))
SQRT8_MODE_SHIFT, SQRT8_PHASE_SHIFT, SQRT8_PHASES, SQRT8_SPAN_4, SQRT8_SPAN_8 = map(tl.constexpr, dither.SQRT8[1:6])
NARROW_TOP_SHIFT, NARROW_MODE_SHIFT, NARROW_PHASE_SHIFT = map(tl.constexpr, dither.SQRT4[:3])
NARROW_PHASES, NARROW_SPAN_4, NARROW_SPAN_8 = map(tl.constexpr, dither.SQRT4[3:6])
SQRT5_MAX_CODE, SQRT4_MAX_CODE = (tl.constexpr(float(layout.max_code)) for layout in (dither.SQRT5, dither.SQRT4))
SQRT5_OPPOSITE, SQRT4_OPPOSITE = (tl.constexpr(layout.opposite_factor) for layout in (dither.SQRT5, dither.SQRT4))
SQRT8_UNITS_2, SQRT8_UNITS_4, SQRT8_UNITS_8 = map(tl.constexpr, dither.SQRT8.units)
SQRT5_UNITS_2, SQRT5_UNITS_4, SQRT5_UNITS_8, SQRT5_OUTLIER_UNITS = map(tl.constexpr, dither.SQRT5.units)
SQRT4_UNITS_2, SQRT4_UNITS_4, SQRT4_UNITS_8, SQRT4_OUTLIER_UNITS = map(tl.constexpr, dither.SQRT4.units)


@triton.jit
def _find_largest(x: tl.tensor) -> tl.tensor:
    """Return the maximum of each block. Its parts come first, because they are within a thread."""
    return tl.max(tl.max(x, 0, keep_dims=True), 2, keep_dims=True)


@triton.jit
def _find_smallest(x: tl.tensor) -> tl.tensor:
    return tl.min(tl.min(x, 0, keep_dims=True), 2, keep_dims=True)


@triton.jit
def _sum_blocks(x: tl.tensor) -> tl.tensor:
    return tl.sum(tl.sum(x, 0, keep_dims=True), 2, keep_dims=True)


@triton.jit
def _quantize_integers(value: tl.tensor, KIND: tl.constexpr) -> tuple[tl.tensor, tl.tensor]:
    """Return the scale of each block of `value`, and its codes plus ROUNDER.

    Scales are capped at `limit`, so that decoding cannot overflow.
    """
    if KIND == INT8:
        levels, limit = 127.0, 0x7C010203
    else:
        levels, limit = 7.0, 0x7E124923
    largest = _find_largest(_magnitude(value))
    scale = _divide(largest.to(tl.float32, bitcast=True), tl.full((1, 1, 1), levels, tl.float32))
    size, finite = _magnitude(scale), largest < 0x7F800000
    step = tl.where(finite & (size > 256), size, 0x7F800000).to(tl.float32, bitcast=True)
    codes = tl.where(finite, _divide(value, step) + ROUNDER, ROUNDER)  # a GPU's NaN has other low bits than a CPU's
    return tl.where(finite, tl.minimum(size, limit), 0x7FC00000).to(tl.float32, bitcast=True), codes


@triton.jit
def _scale(x: tl.tensor, FACTOR: tl.constexpr) -> tl.tensor:
    return _multiply(x, tl.full((1, 1, 1), FACTOR, tl.float32))


@triton.jit
def _select_by_mode(
    mode: tl.tensor, FOR_2: tl.constexpr, FOR_4: tl.constexpr, FOR_8: tl.constexpr, INVERTS: tl.constexpr
) -> tl.tensor:
    chosen = tl.where(mode == POWER_2, 1 / FOR_2 if INVERTS else FOR_2, 1 / FOR_4 if INVERTS else FOR_4)
    return tl.where(mode == POWER_8, 1 / FOR_8 if INVERTS else FOR_8, chosen)


@triton.jit
def _select_units(mode: tl.tensor, KIND: tl.constexpr, INVERTS: tl.constexpr) -> tl.tensor:
    """Return the top of each block in its units, or with `INVERTS` the reciprocal of that."""
    if KIND == SQRT8:
        units = _select_by_mode(mode, SQRT8_UNITS_2, SQRT8_UNITS_4, SQRT8_UNITS_8, INVERTS)
    elif KIND == SQRT5:
        units = _select_by_mode(mode, SQRT5_UNITS_2, SQRT5_UNITS_4, SQRT5_UNITS_8, INVERTS)
        units = tl.where(mode == OUTLIER, 1 / SQRT5_OUTLIER_UNITS if INVERTS else SQRT5_OUTLIER_UNITS, units)
    else:
        units = _select_by_mode(mode, SQRT4_UNITS_2, SQRT4_UNITS_4, SQRT4_UNITS_8, INVERTS)
        units = tl.where(mode == OUTLIER, 1 / SQRT4_OUTLIER_UNITS if INVERTS else SQRT4_OUTLIER_UNITS, units)
    return units


@triton.jit
def _hash_blocks(distances: tl.tensor, largest: tl.tensor, salt: tl.tensor) -> tl.tensor:
    # Each distance counts 2 * column + 1 times. The parts add constants to a column, so their sum comes first.
    parts: tl.constexpr = distances.shape[0]
    lanes: tl.constexpr = distances.shape[2]
    starts = tl.arange(0, parts)[:, None, None] * (2 * lanes)
    odd_numbers = 2 * tl.arange(0, lanes)[None, None, :] + 1
    weighted = tl.sum(distances * starts, 0, keep_dims=True) + tl.sum(distances, 0, keep_dims=True) * odd_numbers
    total = tl.sum(weighted, 2, keep_dims=True).to(tl.uint32)  # it wraps
    mixed = total + (largest & (OCTAVE - 1)).to(tl.uint32) + salt.to(tl.uint32)
    mixed = (mixed ^ mixed >> 16) * HASH_FACTOR_1
    return (mixed ^ mixed >> 15) * HASH_FACTOR_2


@triton.jit
def _choose_phases(
    hashes: tl.tensor, largest: tl.tensor, is_flat: tl.tensor, fitted: tl.tensor, NEAREST: tl.constexpr
) -> tl.tensor:
    hashed = ((hashes >> (32 - PHASE_BITS)).to(tl.float32) + 0.5) * (2 * MIN_PHASE)
    if NEAREST:
        hashed = tl.full(hashed.shape, 0.5, tl.float32)
    return tl.where(is_flat | (largest >= MIN_HUGE), fitted, hashed)


@triton.jit
def _limit_modes(mode: tl.tensor, largest: tl.tensor, NEAREST: tl.constexpr) -> tl.tensor:
    if NEAREST:
        mode = tl.full(mode.shape, POWER_2, tl.int32)
    return tl.where((largest < MIN_WIDE) | (largest >= MIN_HUGE), POWER_2, mode)


@triton.jit
def _round_top(bits: tl.tensor, STEP: tl.constexpr, NEAREST: tl.constexpr) -> tl.tensor:
    increment: tl.constexpr = STEP // 2 if NEAREST else STEP - 1
    return (tl.minimum(bits, INFINITE - STEP) + increment) & -STEP


@triton.jit
def _round_to_codes(scaled: tl.tensor, mode: tl.tensor, phase: tl.tensor) -> tl.tensor:
    """Return the codes, as floats, of the values `scaled`, which are in units."""
    size = tl.abs(scaled)
    root = tl.sqrt(size)  # approximate, which changes no code
    root = tl.where(mode != POWER_2, tl.sqrt(root), root)
    root = tl.where(mode == POWER_8, tl.sqrt(root), root)
    nearest = root - phase + ROUNDER - ROUNDER
    # Below the first threshold, `nearest` can be -1. Its threshold keeps its sign, so that every size exceeds it.
    threshold = nearest + phase
    threshold *= tl.abs(threshold)
    threshold = tl.where(mode != POWER_2, threshold * tl.abs(threshold), threshold)
    threshold = tl.where(mode == POWER_8, threshold * tl.abs(threshold), threshold)
    codes = tl.where(size > threshold, nearest + 1.0, nearest)
    return _to_float(_to_bits(codes) | _to_bits(scaled) & SIGN_BIT)


@triton.jit
def _finish_blocks(header: tl.tensor, codes: tl.tensor, largest: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the headers as floats and the codes plus ROUNDER, with codes of 0 in tiny and in non-finite blocks."""
    is_large, is_finite = largest >= MIN_LARGEST, largest < INFINITE
    header = tl.where(is_finite, tl.where(is_large, header, 0), QUIET_NAN)
    return _to_float(header), tl.where(is_finite & is_large, codes + ROUNDER, ROUNDER)


@triton.jit
def _quantize_sqrt8(value: tl.tensor, NEAREST: tl.constexpr, salt: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the header of each block of `value`, and its codes plus ROUNDER; see codecs/sqrt8.py."""
    sizes = _magnitude(value)
    largest = _find_largest(sizes)
    distances = tl.where(sizes != 0, largest - sizes, 0)
    span = _find_largest(distances)
    mode = _limit_modes((span > SQRT8_SPAN_4).to(tl.int32) + (span > SQRT8_SPAN_8).to(tl.int32), largest, NEAREST)
    top = _round_top(largest, SQRT8_TOP_STEP, NEAREST)
    phase = _choose_phases(_hash_blocks(distances, largest, salt), largest, span == 0, 0.5, NEAREST)

    codes = _round_to_codes(value * _divide(_select_units(mode, SQRT8, False), _to_float(top)), mode, phase)
    index = (phase * SQRT8_PHASES).to(tl.int32)
    header = top | mode << SQRT8_MODE_SHIFT | index << SQRT8_PHASE_SHIFT
    header, codes = _finish_blocks(header, codes, largest)
    return header, codes


@triton.jit
def _quantize_narrow(
    value: tl.tensor, KIND: tl.constexpr, NEAREST: tl.constexpr, salt: tl.tensor
) -> tuple[tl.tensor, tl.tensor]:
    """Return the header of each block of `value`, as a float32, and its codes plus ROUNDER.

    See codecs/narrow_dither.py.
    """
    max_code: tl.constexpr = SQRT5_MAX_CODE if KIND == SQRT5 else SQRT4_MAX_CODE
    opposite_factor: tl.constexpr = SQRT5_OPPOSITE if KIND == SQRT5 else SQRT4_OPPOSITE
    bits, sizes = _to_bits(value), _magnitude(value)
    positive = tl.maximum(_find_largest(bits), 0)
    highest = _find_largest(bits.to(tl.uint32, bitcast=True))  # unsigned, negative floats come last
    negative = tl.maximum(highest.to(tl.int32, bitcast=True) ^ SIGN_BIT, 0)
    largest, opposite = tl.maximum(positive, negative), tl.minimum(positive, negative)
    is_nonzero = tl.minimum(sizes, 1)
    distances = (largest - sizes) * is_nonzero
    hashes = _hash_blocks(distances, largest, salt)

    nonzero = _sum_blocks(is_nonzero)
    distant = _sum_blocks((distances > NARROW_SPAN_8).to(tl.int32))
    total = _sum_blocks(tl.minimum(distances, NARROW_SPAN_4) >> MEAN_SHIFT)
    is_wide = total > nonzero * (MEAN_4 >> MEAN_SHIFT)
    mode = is_wide.to(tl.int32) + (2 * distant > nonzero).to(tl.int32)
    span = _find_largest(distances)
    gap = _find_smallest((distances - 1).to(tl.uint32, bitcast=True))  # a distance of 0 comes last
    is_outlier = is_wide & (gap >= OUTLIER_GAP) & (span <= OUTLIER_SPAN) & (opposite != largest)
    mode = _limit_modes(tl.where(is_outlier, OUTLIER, mode), largest, NEAREST)

    step: tl.constexpr = NARROW_TOP_STEP
    needed = tl.maximum(largest, _magnitude(_to_float(opposite) * opposite_factor))
    noise = (hashes & 0xFFFF).to(tl.int32) << (NARROW_TOP_SHIFT - 16)
    top = tl.where(mode == POWER_2, _round_top(needed, step, NEAREST), largest + noise) & -step
    inverse_unit = _divide(_select_units(mode, KIND, False), _to_float(top))
    fitted = _fit_phases(_to_float(largest) * inverse_unit, max_code)
    phase = _choose_phases(hashes, largest, span == 0, fitted, NEAREST)

    sign = (positive > negative).to(tl.int32) << 31
    codes = _round_to_codes(value * _to_float(_to_bits(inverse_unit) | sign), mode, phase)
    codes = tl.minimum(codes, max_code - 1)
    if KIND == SQRT5:  # sqrt4 cannot get a lower code
        codes = tl.maximum(codes, -max_code)
    # With the power 2, no element stands for the top. No finite one has the bits of NaN.
    top_element = tl.where(mode == POWER_2, QUIET_NAN, largest | (sign ^ SIGN_BIT))
    index = (phase * NARROW_PHASES).to(tl.int32)
    header = sign | top | mode << NARROW_MODE_SHIFT | index << NARROW_PHASE_SHIFT
    header, codes = _finish_blocks(header, tl.where(bits == top_element, -max_code, codes), largest)
    return header, codes


@triton.jit
def _fit_phases(size: tl.tensor, MAX_CODE: tl.constexpr) -> tl.tensor:
    code = tl.where(size > (MAX_CODE - 3) * (MAX_CODE - 2), MAX_CODE - 2, MAX_CODE - 3)
    code = tl.where(size > (MAX_CODE - 2) * (MAX_CODE - 1), MAX_CODE - 1, code)
    code = tl.where(size > (MAX_CODE - 1) * MAX_CODE, MAX_CODE, code)
    return tl.minimum(tl.maximum((_divide(size, code) - code + 1.0) * 0.5, MIN_PHASE), 1 - MIN_PHASE)


@triton.jit
def _read_headers(
    header: tl.tensor,
    TOP_STEP: tl.constexpr, MODE_SHIFT: tl.constexpr, PHASE_SHIFT: tl.constexpr, PHASES: tl.constexpr,
) -> tuple[tl.tensor, tl.tensor, tl.tensor]:  # fmt: skip
    """Return each block's top, its mode, and twice its phase minus 1."""
    bits = header.to(tl.int32, bitcast=True)
    offset = _scale(((bits >> PHASE_SHIFT & PHASES) - PHASES // 2).to(tl.float32), 2 / PHASES)
    return _to_float(bits & -TOP_STEP), bits >> MODE_SHIFT & 3, offset


@triton.jit
def _decode(codes: tl.tensor, scales: tl.tensor, KIND: tl.constexpr) -> tuple[tl.tensor, tl.tensor]:
    """Return the values of the float `codes` in units, and each block's unit. Without dither, they are unchanged."""
    levels = codes
    if KIND == SQRT8:
        top, mode, offset = _read_headers(scales, SQRT8_TOP_STEP, SQRT8_MODE_SHIFT, SQRT8_PHASE_SHIFT, SQRT8_PHASES)
        levels, scales = _compute_levels(codes, mode, offset), top * _select_units(mode, KIND, True)
    elif KIND == SQRT5 or KIND == SQRT4:
        max_code: tl.constexpr = SQRT5_MAX_CODE if KIND == SQRT5 else SQRT4_MAX_CODE
        top, mode, offset = _read_headers(scales, NARROW_TOP_STEP, NARROW_MODE_SHIFT, NARROW_PHASE_SHIFT, NARROW_PHASES)
        is_top = codes == tl.where(mode == POWER_2, 0.5, -max_code)  # with the power 2, no code stands for the top
        levels = tl.where(is_top, -_select_units(mode, KIND, False), _compute_levels(codes, mode, offset))
        scales = top * _select_units(mode, KIND, True)
    return levels, scales


@triton.jit
def _compute_levels(codes: tl.tensor, mode: tl.tensor, offset: tl.tensor) -> tl.tensor:
    """Return the levels of `codes`; see `Dithered._widen`. One cubic serves all powers, so that nothing branches."""
    w = _scale(_multiply(offset, offset) - 1.0, 0.25)
    is_2, is_8 = mode == POWER_2, mode == POWER_8
    second, first = _scale(w, 4.0) - 4 / 3, _multiply(_scale(w, 6.0) - 4.0, w) + 2 / 3
    constant = tl.where(is_8, _multiply(_multiply(_scale(w, 4.0) - 4.0, w) + 4 / 3, w), tl.where(is_2, 1.0, w + w))
    levels = (tl.abs(codes) + offset) * codes
    q = tl.abs(levels)
    quadratic = tl.where(is_8, _multiply(q + second, q) + first, tl.where(is_2, 0.0, 1.0))
    return tl.abs(_multiply(quadratic, q) + constant) * levels
