/* The codes of sqrt8, sqrt5 and sqrt4.
 * codecs/dither.py has the mathematics, and dither_format.py explains the constants. */
#pragma once
#include "formats.h"

enum { OCTAVE = 1 << 23, MIN_LARGEST = 15 * OCTAVE, MIN_WIDE = 63 * OCTAVE, MIN_HUGE = 253 * OCTAVE };
enum { MAX_BLOCKS = 64 /* of a tile */ };
enum { POWER_2, POWER_4, POWER_8, OUTLIER };
enum { HASH_FACTOR_1 = 0x2c1b3c6d, HASH_FACTOR_2 = 0x297a2d39, PHASE_BITS = 15 };
enum { MEAN_4 = 9 * OCTAVE / 2, MEAN_SHIFT = 20, OUTLIER_GAP = 6 * OCTAVE, OUTLIER_SPAN = 28 * OCTAVE };
#define MIN_PHASE (0.5f / (1 << PHASE_BITS))

typedef struct { int32_t top_shift, mode_shift, phase_shift, phases, span_4, span_8, max_code; double units[4]; } Layout;

static const Layout SQRT8_LAYOUT = {10, 8, 0, 255, 14 * OCTAVE, 30 * OCTAVE, 127,
                                    {16129, 260144641, 67675234241018881.0, 1}};
/* `fourth` is the fourth power of the highest code. */
#define NARROW_LAYOUT(max_code, fourth)                                                                           \
    {21, 19, 16, 7, 9 * OCTAVE, 16 * OCTAVE, max_code,                                                            \
     {max_code * max_code, fourth / 1.25, fourth * fourth / 1.25, 64 * fourth / 1.25}}
static const Layout SQRT5_LAYOUT = NARROW_LAYOUT(16, 50625.0);
static const Layout SQRT4_LAYOUT = NARROW_LAYOUT(8, 2401.0);

INLINE const Layout *get_layout(const int kind) {
    return kind == SQRT8 ? &SQRT8_LAYOUT : kind == SQRT5 ? &SQRT5_LAYOUT : &SQRT4_LAYOUT;
}

/* These compile to no branch, which would keep a loop over blocks from being vectorized. */
INLINE int32_t lesser(int32_t a, int32_t b) { return MIN(a, b); }
INLINE int32_t greater(int32_t a, int32_t b) { return MAX(a, b); }
INLINE float choose_float(int condition, float yes, float no) {
    return from_bits(choose(condition, to_bits(yes), to_bits(no)));
}

/* The top of a block in its units, or with `inverts` the reciprocal of that. */
INLINE float count_units(int32_t mode, const int kind, const int inverts) {
    const double *units = get_layout(kind)->units;
#define UNITS(mode) (float)(inverts ? 1 / units[mode] : units[mode])
    const float even = choose_float(mode >> 1, UNITS(POWER_8), UNITS(POWER_2));
    return choose_float(mode & 1, choose_float(mode >> 1, UNITS(OUTLIER), UNITS(POWER_4)), even);
#undef UNITS
}

/* Encoding ------------------------------------------------------------------------------------------------------ */

/* The blocks of a tile. Each step runs on all of them before the next, so that no step waits for a sum or a division,
 * and the headers of short blocks are computed as a vector. */
typedef struct {
    float largest[MAX_BLOCKS]; /* in a narrow format, this and the next two have a sign */
    uint32_t top[MAX_BLOCKS];
    float inverse_unit[MAX_BLOCKS], phase[MAX_BLOCKS];
    int32_t mode[MAX_BLOCKS];
    uint32_t salt; /* see `Format.salt` */
    /* The rest is for the narrow formats only. */
    int32_t positive[MAX_BLOCKS], negative[MAX_BLOCKS]; /* the largest magnitude of each sign */
    uint32_t total[MAX_BLOCKS];                         /* for `hash_block` */
    int32_t is_fitted[MAX_BLOCKS];                      /* see `Blocks.choose_phases` */
} Blocks;

INLINE int32_t mask_nonzero(float x) { return -(magnitude(x) > 0); }
INLINE int32_t measure_distance(float x, int32_t largest) { return (largest - magnitude(x)) & mask_nonzero(x); }

/* `total` is the sum of the block's distances, each times the odd number of its position. */
INLINE uint32_t hash_block(uint32_t total, int32_t largest, uint32_t salt) {
    uint32_t mixed = total + (largest & (OCTAVE - 1)) + salt;
    mixed = (mixed ^ mixed >> 16) * HASH_FACTOR_1;
    return (mixed ^ mixed >> 15) * HASH_FACTOR_2;
}

INLINE float choose_phase(uint32_t hash, int is_centered) {
    const float hashed = (float)(int32_t)(hash >> (32 - PHASE_BITS)) * (2 * MIN_PHASE) + MIN_PHASE;
    return choose_float(is_centered, 0.5f, hashed);
}

INLINE int32_t limit_mode(int32_t mode, int32_t largest, int nearest) {
    return (int32_t)choose(nearest | (largest < MIN_WIDE) | (largest >= MIN_HUGE), POWER_2, mode);
}

INLINE int32_t round_top(int32_t bits, int nearest, const int kind) {
    const int32_t step = 1 << get_layout(kind)->top_shift;
    return (lesser(bits, INFINITE - step) + (int32_t)choose(nearest, step / 2, step - 1)) & -step;
}

INLINE void measure_sqrt8(const float *v, int64_t n, int nearest, Blocks *blocks, int64_t b) {
    int32_t largest = 0, smallest = INT32_MAX;
    uint32_t weighted = 0, odd = 1;
    EACH_UNROLLED(n) { /* the distances are linear in the largest magnitude, so they need no second pass */
        largest = MAX(largest, magnitude(v[i]));
        smallest = MIN(smallest, magnitude(v[i]));
        weighted += odd * magnitude(v[i]);
        odd += 2;
    }
    int32_t span = largest - smallest;
    uint32_t weights = (uint32_t)n * (uint32_t)n; /* the sum of the first n odd numbers */
    if (largest && !smallest) { /* zeros have no distance */
        span = 0, odd = 1;
        EACH_UNROLLED(n) {
            span = greater(span, measure_distance(v[i], largest));
            weights -= odd & ~mask_nonzero(v[i]);
            odd += 2;
        }
    }
    const int32_t mode = limit_mode((span > SQRT8_LAYOUT.span_4) + (span > SQRT8_LAYOUT.span_8), largest, nearest);
    const int is_fitted = (span == 0) | (largest >= MIN_HUGE);
    blocks->largest[b] = from_bits(largest), blocks->mode[b] = mode;
    blocks->top[b] = round_top(largest, nearest, SQRT8);
    blocks->inverse_unit[b] = (float)SQRT8_LAYOUT.units[mode] / from_bits(blocks->top[b]);
    const uint32_t hash = hash_block(weights * largest - weighted, largest, blocks->salt);
    blocks->phase[b] = choose_phase(hash, nearest | is_fitted);
}

INLINE void find_extremes(const float *v, int64_t n, Blocks *blocks, int64_t b) {
    int32_t positive = 0;
    uint32_t negative = 1u << 31; /* as unsigned integers, negative floats are the largest */
    EACH_UNROLLED(n) {
        positive = MAX(positive, (int32_t)to_bits(v[i]));
        negative = MAX(negative, to_bits(v[i]));
    }
    blocks->positive[b] = positive;
    blocks->negative[b] = (int32_t)(negative & INT32_MAX);
}

/* Run a statement for each element `k` of a block, and add its `term` to `sum`. Terms of 64 bits would be slow. */
#define EACH_TERM(sum, ...)                                                                                       \
    for (int64_t done = 0; done < n; done += 1 << MEAN_SHIFT) {                                                   \
        const int64_t length = MIN(n - done, 1 << MEAN_SHIFT);                                                    \
        int32_t part = 0, term;                                                                                   \
        EACH_UNROLLED(length) { const int64_t k = done + i; __VA_ARGS__; part += term; }                          \
        sum += part;                                                                                              \
    }

/* The mode of a block of a narrow format that is too wide for the power 2. */
INLINE int32_t choose_wide_mode(const float *v, int64_t n, int32_t largest, int32_t opposite, const int kind) {
    int32_t span = 0;
    uint32_t gap = UINT32_MAX;
    int64_t votes = 0; /* for the power 8, minus those against it */
    EACH_TERM(votes, {
        const int32_t distance = measure_distance(v[k], largest);
        const uint32_t wrapped = (uint32_t)distance - 1; /* a distance of 0 comes last */
        span = MAX(span, distance);
        gap = MIN(gap, wrapped);
        term = 2 * (distance > get_layout(kind)->span_8) + mask_nonzero(v[k]);
    })
    const int is_alone = (gap >= OUTLIER_GAP) & (opposite != largest);
    if (is_alone & (span <= OUTLIER_SPAN)) return OUTLIER;
    return votes > 0 ? POWER_8 : POWER_4;
}

INLINE int has_one_magnitude(const float *v, int64_t n, int32_t largest) {
    int32_t distances = 0;
    EACH(n) distances |= measure_distance(v[i], largest);
    return !distances;
}

/* Most blocks have the power 2 and a hashed phase, which two sums show. Only the others are read again. */
INLINE void measure_distances(const float *v, int64_t n, Blocks *blocks, int64_t b, const int kind) {
    const int32_t positive = blocks->positive[b], negative = blocks->negative[b], largest = MAX(positive, negative);
    uint32_t total = 0, odd = 1;
    int64_t excess = 0; /* of the mean distance over MEAN_4 */
    EACH_TERM(excess, {
        const int32_t distance = measure_distance(v[k], largest);
        term = (lesser(distance, get_layout(kind)->span_4) - (MEAN_4 & mask_nonzero(v[k]))) >> MEAN_SHIFT;
        total += (uint32_t)distance * odd;
        odd += 2;
    })
    const int is_flat = total == 0 && largest && has_one_magnitude(v, n, largest);
    blocks->total[b] = total, blocks->is_fitted[b] = is_flat | (largest >= MIN_HUGE);
    blocks->mode[b] = excess > 0 ? choose_wide_mode(v, n, largest, MIN(positive, negative), kind) : POWER_2;
}

INLINE void choose_narrow_header(Blocks *blocks, int64_t b, int nearest, const int kind) {
    const Layout *layout = get_layout(kind);
    const int32_t positive = blocks->positive[b], negative = blocks->negative[b];
    const int32_t largest = greater(positive, negative), opposite = lesser(positive, negative);
    const uint32_t hash = hash_block(blocks->total[b], largest, blocks->salt);
    const uint32_t sign = (uint32_t)(positive > negative) << 31;
    const int32_t mode = limit_mode(blocks->mode[b], largest, nearest);

    const int32_t step = 1 << layout->top_shift, max_code = layout->max_code;
    const float opposite_factor = (float)((double)(max_code * max_code) / ((max_code - 1) * (max_code - 1)));
    const int32_t needed = greater(largest, magnitude(from_bits(opposite) * opposite_factor));
    const uint32_t noise = (hash & 0xffff) << (layout->top_shift - 16);
    const uint32_t top = choose(mode == POWER_2, round_top(needed, nearest, kind), largest + noise) & -step;

    blocks->largest[b] = from_bits(largest | (sign ^ 1u << 31)), blocks->mode[b] = mode;
    blocks->top[b] = top | sign;
    blocks->inverse_unit[b] = count_units(mode, kind, 0) / from_bits(top | sign);
    blocks->phase[b] = choose_phase(hash, nearest);
}

/* The first half of encoding a tile. */
INLINE void measure_blocks(const float *v, int64_t count, int64_t block, const int64_t fixed, int nearest,
                           Blocks *blocks, const int kind) {
    if (kind == SQRT8) {
        EACH_BLOCK(measure_sqrt8(v + first, n, nearest, blocks, b))
        return;
    }
    const int64_t block_count = (count + block - 1) / block;
    EACH_BLOCK(find_extremes(v + first, n, blocks, b))
    EACH_BLOCK(measure_distances(v + first, n, blocks, b, kind))
    EACH(block_count) choose_narrow_header(blocks, i, nearest, kind);
}

INLINE float fit_phase(float size, const int kind) {
    const int32_t max_code = get_layout(kind)->max_code;
    float code = (float)(max_code - 3);
    for (int32_t below = max_code - 3; below < max_code; below++) code += size > (float)(below * (below + 1));
    const float phase = (size / code - code + 1) * 0.5f;
    return MIN(MAX(phase, MIN_PHASE), 1 - MIN_PHASE);
}

/* The root of the magnitude `size` for the power 2**`roots`. Less `get_root_bias`, it is off by under half a code. */
INLINE float estimate_root(int32_t size, const int roots, const int kind) {
    /* Up to a root of 16, dividing the exponent is between 0.18 too small and 0.69 too large. */
    if (kind != SQRT8) return from_bits((size >> roots) + (to_bits(1) - (to_bits(1) >> roots)));
    float root = sqrtf(from_bits(size));
    if (roots > 1) root = sqrtf(root);
    return roots > 2 ? sqrtf(root) : root;
}

INLINE float get_root_bias(const int kind) { return kind == SQRT8 ? 0 : 0.25f; }

/* Write the codes of a block for the power 2**`roots`; see `round_to_codes`. */
INLINE void round_block(const float *v, int32_t *codes, int64_t n, const Blocks *blocks, int64_t b, const int roots,
                        const int kind) {
    const float inverse_unit = blocks->inverse_unit[b], phase = blocks->phase[b], largest = blocks->largest[b];
    const float shift = 0.5f - get_root_bias(kind) - phase;
    const int32_t max_code = get_layout(kind)->max_code;
    EACH_UNROLLED(n) {
        const float value = v[i] * inverse_unit;
        const int32_t size = magnitude(value), sign = spread_sign(value);
        const int32_t nearest = (int32_t)(estimate_root(size, roots, kind) + shift);
        float threshold = (float)nearest + phase;
        threshold *= threshold;
        if (roots > 1) threshold *= threshold;
        if (roots > 2) threshold *= threshold;
        const int32_t code = ((nearest + (size > (int32_t)to_bits(threshold))) ^ sign) - sign;
        const int is_top = roots > 1 && to_bits(v[i]) == to_bits(largest);
        const int32_t bounded = kind == SQRT5 ? greater(code, -max_code) : code; /* sqrt4 cannot get a lower code */
        codes[i] = kind == SQRT8 ? code : (int32_t)choose(is_top, -max_code, lesser(bounded, max_code - 1));
    }
}

INLINE int lacks_codes(int32_t largest) { return (largest < MIN_LARGEST) | (largest >= INFINITE); }

INLINE uint32_t build_header(const Blocks *blocks, int64_t b, const int kind) {
    const Layout *layout = get_layout(kind);
    const int32_t largest = magnitude(blocks->largest[b]), index = (int32_t)(blocks->phase[b] * (float)layout->phases);
    const uint32_t header = blocks->top[b] | blocks->mode[b] << layout->mode_shift | index << layout->phase_shift;
    return choose(largest >= INFINITE, QUIET_NAN, choose(largest < MIN_LARGEST, 0, header));
}

/* The second half: write the codes of a tile, and its `headers`. */
INLINE void round_blocks(const float *v, int64_t count, int64_t block, const int64_t fixed, Blocks *blocks,
                         int32_t *codes, void *headers, const int kind) {
    EACH_BLOCK({
        if (lacks_codes(magnitude(blocks->largest[b]))) {
            EACH(n) codes[first + i] = 0;
            continue;
        }
        if (kind != SQRT8 && blocks->is_fitted[b])
            blocks->phase[b] = fit_phase(fabsf(blocks->largest[b] * blocks->inverse_unit[b]), kind);
        if (blocks->mode[b] == POWER_2) round_block(v + first, codes + first, n, blocks, b, 1, kind);
        else if (blocks->mode[b] == POWER_8) round_block(v + first, codes + first, n, blocks, b, 3, kind);
        else round_block(v + first, codes + first, n, blocks, b, 2, kind);
    })
    const int64_t block_count = (count + block - 1) / block;
    if (kind == SQRT8) { EACH(block_count) ((float *)headers)[i] = from_bits(build_header(blocks, i, kind)); }
    else { EACH(block_count) ((uint16_t *)headers)[i] = (uint16_t)(build_header(blocks, i, kind) >> 16); }
}

/* Decoding ------------------------------------------------------------------------------------------------------ */

/* The headers of a tile as the decoder uses them. `factor` is alpha units, and `offset` twice the phase minus 1. */
typedef struct { float factor[MAX_BLOCKS], offset[MAX_BLOCKS]; int32_t mode[MAX_BLOCKS]; } Headers;

INLINE void read_headers(const uint8_t *packet, int64_t first, int64_t count, double alpha, Headers *headers,
                         const int kind) {
    const Layout *layout = get_layout(kind);
    EACH(count) {
        const uint32_t bits = to_bits(read_scale(packet, first + i, kind));
        const int32_t mode = bits >> layout->mode_shift & 3, phase = bits >> layout->phase_shift & layout->phases;
        const float unit = from_bits(bits & -(1 << layout->top_shift)) * count_units(mode, kind, 1);
        headers->factor[i] = (float)(alpha * (double)unit);
        headers->offset[i] = (float)(phase - layout->phases / 2) * (float)(2.0 / layout->phases);
        headers->mode[i] = mode;
    }
}

/* The level of a code for the power 2**`roots`; see `Dithered._widen`. */
INLINE float compute_level(int32_t code, float offset, int32_t mode, const int roots, const int kind) {
    const float level = (fabsf((float)code) + offset) * (float)code;
    if (roots == 1) return level;
    const float q = fabsf(level), w = (offset * offset - 1) * 0.25f, third = (float)(1.0 / 3);
    const float quadratic = (q + (w * 4 - 4 * third)) * q + ((w * 6 - 4) * w + 2 * third);
    const float cubic = quadratic * q + ((w * 4 - 4) * w + 4 * third) * w;
    const float wide = fabsf(roots == 3 ? cubic : q + w * 2) * level;
    const int is_top = kind != SQRT8 && code == -get_layout(kind)->max_code;
    return choose_float(is_top, -count_units(mode, kind, 0), wide);
}
