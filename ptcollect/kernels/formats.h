/* The wire formats, and the arithmetic on floats and blocks that their kernels share. */
#pragma once
#include "portable.h"

enum { INT8, SQRT8, INT4, SQRT4, SQRT5, SIGN, INT2, E2M1, E3M0, BF16, FP16, FP32 };
enum { INFINITE = 0x7f800000, QUIET_NAN = 0x7fc00000 };

/* 16-bit floats, rounded to nearest even ------------------------------------------------------------------------ */

INLINE uint32_t choose(int condition, uint32_t yes, uint32_t no) { return no ^ ((yes ^ no) & (0u - condition)); }
INLINE float from_bf16(uint16_t half) { return from_bits((uint32_t)half << 16); }
INLINE uint32_t round_bf16(float x) { return (to_bits(x) + 0x7fff + (to_bits(x) >> 16 & 1)) >> 16; }

INLINE float from_fp16(uint16_t half) {
    int32_t size = half & 0x7fff;
    uint32_t normal = ((uint32_t)size << 13) + choose(size >= 0x7c00, 224u << 23, 112u << 23);
    return from_bits(choose(size < 0x400, to_bits((float)size * 0x1p-24f), normal) | (uint32_t)(half & 0x8000) << 16);
}

INLINE uint32_t round_fp16(float x) {
    int32_t size = MIN(magnitude(x), 143 << 23);
    uint32_t subnormal = to_bits(from_bits(size) + 0.5f) - to_bits(0.5f); /* the sum has steps of 2**-24 */
    uint32_t normal = ((uint32_t)size - (112u << 23) + 0xfff + (size >> 13 & 1)) >> 13;
    return choose(size < 113 << 23, subnormal, normal) | (to_bits(x) >> 16 & 0x8000);
}

INLINE void narrow(const float *v, uint16_t *halves, int64_t n, const int kind, float scale, int64_t saturates) {
    int32_t largest = 0;
    EACH(n) {
        halves[i] = (uint16_t)(kind == BF16 ? round_bf16(v[i]) : round_fp16(v[i] * scale));
        largest = MAX(largest, magnitude(v[i]));
    }
    if (from_bits(largest) * scale <= (kind == BF16 ? 0x1p127f : 65504.0f)) return;
    for (int64_t i = 0; i < n; i++) {
        if (isnan(v[i]) || (saturates && isinf(v[i] * scale))) halves[i] = kind == BF16 ? 0x7fc0 : 0x7e00;
        else if (saturates && (halves[i] & 0x7fff) == (kind == BF16 ? 0x7f80 : 0x7c00)) halves[i]--;
    }
}

/* Blocks -------------------------------------------------------------------------------------------------------- */

INLINE int count_bits(const int kind) {
    if (kind == SQRT5) return 5;
    return kind == FP32 ? 32 : kind >= BF16 ? 16 : kind <= SQRT8 ? 8 : kind == INT2 ? 2 : kind == SIGN ? 1 : 4;
}

INLINE int is_narrow_dither(const int kind) { return kind == SQRT5 || kind == SQRT4; }

INLINE int has_bf16_scales(const int kind) {
    return is_narrow_dither(kind) || kind == INT2 || kind == E2M1 || kind == E3M0;
}

INLINE float read_scale(const uint8_t *packet, int64_t index, const int kind) {
    return has_bf16_scales(kind) ? from_bf16(((const uint16_t *)packet)[index]) : ((const float *)packet)[index];
}

INLINE void write_scale(uint8_t *packet, int64_t index, const int kind, float scale) {
    if (has_bf16_scales(kind)) ((uint16_t *)packet)[index] = (uint16_t)round_bf16(scale);
    else ((float *)packet)[index] = scale;
}

/* Bound a scale so that no code times it overflows. */
INLINE float limit_scale(float scale, const int kind) {
    const int levels = kind == INT8 ? 127 : kind == INT4 ? 7 : kind == INT2 ? 3 : 1;
    const double largest = has_bf16_scales(kind) ? 0x1.fep127 : FLT_MAX;
    return MIN(scale, (float)(largest / levels * (1 - (has_bf16_scales(kind) ? 0x1p-7 : FLT_EPSILON))));
}

INLINE float find_largest(const float *v, int64_t n) {
    int32_t largest = 0;
    EACH_UNROLLED(n) largest = MAX(largest, magnitude(v[i]));
    return from_bits(largest);
}

INLINE int32_t spread_sign(float x) { return (int32_t)to_bits(x) >> 31; } /* -1 or 0 */

/* Run a statement for each block of a tile of `count`. Whole blocks of a `fixed` size get a copy to be unrolled. */
#define EACH_BLOCK(...)                                                                                           \
    for (int64_t b = 0, first = 0; first < count; b++, first += block) {                                          \
        if (fixed && count - first >= block) { const int64_t n = block; __VA_ARGS__; }                            \
        else { const int64_t n = MIN(block, count - first); __VA_ARGS__; }                                        \
    }
