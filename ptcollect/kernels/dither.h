/* The codes of sqrt8 and sqrt4. This is a part of hop.c, whose kinds and blocks it uses.
 * codecs/dither.py has the mathematics, and dither_format.py explains the constants. */

enum { OCTAVE = 1 << 23, MIN_LARGEST = 15 * OCTAVE, MIN_WIDE = 63 * OCTAVE, MIN_HUGE = 253 * OCTAVE };
enum { POWER_2, POWER_4, POWER_8, OUTLIER };
enum { HASH_FACTOR_1 = 0x2c1b3c6d, HASH_FACTOR_2 = 0x297a2d39, PHASE_BITS = 15 };
enum { MEAN_4 = 9 * OCTAVE / 2, MEAN_SHIFT = 20, OUTLIER_GAP = 6 * OCTAVE, OUTLIER_SPAN = 28 * OCTAVE };
#define MIN_PHASE (0.5f / (1 << PHASE_BITS))
#define OPPOSITE_FACTOR ((float)(64.0 / 49))

typedef struct { int32_t top_shift, mode_shift, phase_shift, phases, span_4, span_8; double units[4]; } Layout;

static const Layout SQRT8_LAYOUT = {10, 8, 0, 255, 14 * OCTAVE, 30 * OCTAVE,
                                    {16129, 260144641, 67675234241018881.0, 1}};
static const Layout SQRT4_LAYOUT = {21, 19, 16, 7, 9 * OCTAVE, 16 * OCTAVE,
                                    {64, 2401 / 1.25, 5764801 / 1.25, 64 * 2401 / 1.25}};

INLINE const Layout *get_layout(const int kind) { return kind == SQRT8 ? &SQRT8_LAYOUT : &SQRT4_LAYOUT; }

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

INLINE int32_t mask_nonzero(float x) { return -(magnitude(x) > 0); }

/* `total` is the sum of the block's distances, each times the odd number of its position. */
INLINE uint32_t hash_block(uint32_t total, int32_t largest) {
    uint32_t mixed = total + (largest & (OCTAVE - 1));
    mixed = (mixed ^ mixed >> 16) * HASH_FACTOR_1;
    return (mixed ^ mixed >> 15) * HASH_FACTOR_2;
}

INLINE float choose_phase(uint32_t hash, int32_t largest, int32_t span, float fitted, int nearest) {
    const float hashed = (float)(int32_t)(hash >> (32 - PHASE_BITS)) * (2 * MIN_PHASE) + MIN_PHASE;
    return choose_float((span == 0) | (largest >= MIN_HUGE), fitted, choose_float(nearest, 0.5f, hashed));
}

INLINE int32_t limit_mode(int32_t mode, int32_t largest, int nearest) {
    return (int32_t)choose(nearest | (largest < MIN_WIDE) | (largest >= MIN_HUGE), POWER_2, mode);
}

INLINE int32_t round_top(int32_t bits, int nearest, const int kind) {
    const int32_t step = 1 << get_layout(kind)->top_shift;
    return (lesser(bits, INFINITE - step) + (int32_t)choose(nearest, step / 2, step - 1)) & -step;
}

INLINE int lacks_codes(int32_t largest) { return (largest < MIN_LARGEST) | (largest >= INFINITE); }

INLINE uint32_t build_header(int32_t largest, uint32_t top, int32_t mode, float phase, const int kind) {
    const Layout *layout = get_layout(kind);
    const int32_t index = (int32_t)(phase * (float)layout->phases);
    const uint32_t header = top | mode << layout->mode_shift | index << layout->phase_shift;
    return choose(largest >= INFINITE, QUIET_NAN, choose(largest < MIN_LARGEST, 0, header));
}

/* The code of `value`, which is in units, for the power 2**`roots`. Its `root` may be off by less than 1/2. */
INLINE int32_t round_to_code(float value, float root, float phase, const int roots) {
    const float nearest = (float)(int32_t)(root + (0.5f - phase));
    float threshold = nearest + phase;
    threshold *= threshold;
    if (roots > 1) threshold *= threshold;
    if (roots > 2) threshold *= threshold;
    const float code = nearest + choose_float(fabsf(value) > threshold, 1, 0);
    return (int32_t)from_bits(to_bits(code) | (to_bits(value) & 1u << 31));
}

INLINE void round_to_sqrt8(const float *v, int32_t *codes, int64_t n, float inverse_unit, float phase,
                           const int roots) {
    EACH(n) {
        const float value = v[i] * inverse_unit;
        float root = sqrtf(fabsf(value));
        if (roots > 1) root = sqrtf(root);
        if (roots > 2) root = sqrtf(root);
        codes[i] = round_to_code(value, root, phase, roots);
    }
}

/* Write the codes of a block and return its header. Narrowing the codes in a loop of their own is faster. */
INLINE float encode_sqrt8(const float *v, int8_t *codes, int64_t n, int nearest, int32_t *wide_codes) {
    int32_t largest = 0;
    uint32_t below_smallest = UINT32_MAX, weights = 0, weighted = 0, odd = 1;
    EACH(n) { /* the distances are linear in the largest magnitude, so they need no second pass */
        const int32_t size = magnitude(v[i]);
        const uint32_t wrapped = (uint32_t)size - 1; /* a zero comes last */
        largest = MAX(largest, size);
        below_smallest = MIN(below_smallest, wrapped);
        weights += odd & mask_nonzero(v[i]);
        weighted += odd * size;
        odd += 2;
    }
    const int32_t span = largest - (int32_t)(below_smallest + 1);
    const uint32_t total = weights * largest - weighted;
    const int32_t mode = limit_mode((span > SQRT8_LAYOUT.span_4) + (span > SQRT8_LAYOUT.span_8), largest, nearest);
    const int32_t top = round_top(largest, nearest, SQRT8);
    const float phase = choose_phase(hash_block(total, largest), largest, span, 0.5f, nearest);
    const float inverse_unit = (float)SQRT8_LAYOUT.units[mode] / from_bits(top);
    if (lacks_codes(largest)) { EACH(n) wide_codes[i] = 0; }
    else if (mode == POWER_2) round_to_sqrt8(v, wide_codes, n, inverse_unit, phase, 1);
    else if (mode == POWER_4) round_to_sqrt8(v, wide_codes, n, inverse_unit, phase, 2);
    else round_to_sqrt8(v, wide_codes, n, inverse_unit, phase, 3);
    EACH(n) codes[i] = (int8_t)wide_codes[i];
    return from_bits(build_header(largest, top, mode, phase, SQRT8));
}

/* What sqrt4 finds for each block of a tile. */
typedef struct {
    int32_t positive[TILE], negative[TILE]; /* the largest magnitude of each sign */
    int32_t span[TILE], gap[TILE];          /* the largest distance, and the smallest above 0 minus 1 */
    int32_t power[TILE];                    /* the mode that the distances call for, apart from OUTLIER */
    uint32_t total[TILE];                   /* for `hash_block` */
    uint32_t header[TILE];
    int32_t mode[TILE];
    float phase[TILE], inverse_unit[TILE];  /* the latter has the top's sign, and is 0 if all codes are */
    float largest[TILE];                    /* with its sign */
} Blocks;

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

INLINE void measure_distances(const float *v, int64_t n, Blocks *blocks, int64_t b) {
    const int32_t largest = MAX(blocks->positive[b], blocks->negative[b]);
    int32_t span = 0;
    uint32_t gap = UINT32_MAX, total = 0, odd = 1;
    int64_t sum = 0, nonzero = 0, distant = 0;
    for (int64_t done = 0; done < n; done += 1 << MEAN_SHIFT) {
        const int64_t length = MIN(n - done, 1 << MEAN_SHIFT);
        int32_t part_sum = 0, part_nonzero = 0, part_distant = 0; /* sums of 64 bits would halve the speed */
        EACH_UNROLLED(length) {
            const int32_t distance = (largest - magnitude(v[done + i])) & mask_nonzero(v[done + i]);
            const uint32_t wrapped = (uint32_t)distance - 1; /* a distance of 0 comes last */
            span = MAX(span, distance);
            gap = MIN(gap, wrapped);
            part_sum += lesser(distance, SQRT4_LAYOUT.span_4) >> MEAN_SHIFT;
            part_nonzero -= mask_nonzero(v[done + i]);
            part_distant += distance > SQRT4_LAYOUT.span_8;
            total += (uint32_t)distance * odd;
            odd += 2;
        }
        sum += part_sum, nonzero += part_nonzero, distant += part_distant;
    }
    blocks->span[b] = span, blocks->gap[b] = (int32_t)(gap & INT32_MAX);
    blocks->power[b] = (sum > nonzero * (MEAN_4 >> MEAN_SHIFT)) + (2 * distant > nonzero), blocks->total[b] = total;
}

INLINE float fit_phase(float size) {
    const float code = (float)(6 + (magnitude(size) > magnitude(6 * 7)) + (magnitude(size) > magnitude(7 * 8)));
    const int32_t phase = (int32_t)to_bits((size / code - code + 1) * 0.5f);
    return from_bits(lesser(greater(phase, magnitude(MIN_PHASE)), magnitude(1 - MIN_PHASE)));
}

INLINE void choose_header(Blocks *blocks, int64_t b, int nearest) {
    const int32_t positive = blocks->positive[b], negative = blocks->negative[b], span = blocks->span[b];
    const int32_t largest = greater(positive, negative), opposite = lesser(positive, negative);
    const uint32_t hash = hash_block(blocks->total[b], largest), sign = (uint32_t)(positive > negative) << 31;

    const int32_t power = blocks->power[b];
    const int is_wide = power != POWER_2;
    const int is_alone = (blocks->gap[b] >= OUTLIER_GAP) & (opposite != largest);
    const int is_outlier = is_wide & is_alone & (span <= OUTLIER_SPAN);
    const int32_t mode = limit_mode(choose(is_outlier, OUTLIER, power), largest, nearest);

    const int32_t step = 1 << SQRT4_LAYOUT.top_shift;
    const int32_t needed = greater(largest, magnitude(from_bits(opposite) * OPPOSITE_FACTOR));
    const uint32_t noise = (hash & 0xffff) << (SQRT4_LAYOUT.top_shift - 16);
    const uint32_t top = choose(mode == POWER_2, round_top(needed, nearest, SQRT4), largest + noise) & -step;

    const float inverse_unit = count_units(mode, SQRT4, 0) / from_bits(top);
    const float phase = choose_phase(hash, largest, span, fit_phase(from_bits(largest) * inverse_unit), nearest);
    blocks->header[b] = build_header(largest, top | sign, mode, phase, SQRT4);
    blocks->mode[b] = mode, blocks->phase[b] = phase;
    blocks->inverse_unit[b] = from_bits(choose(lacks_codes(largest), 0, to_bits(inverse_unit) | sign));
    blocks->largest[b] = from_bits(largest | (sign ^ 1u << 31));
}

INLINE void round_to_sqrt4(const float *v, int32_t *codes, int64_t n, const Blocks *blocks, int64_t b,
                           const int roots) {
    const float inverse_unit = blocks->inverse_unit[b], phase = blocks->phase[b], largest = blocks->largest[b];
    EACH_UNROLLED(n) {
        /* Dividing the exponent gives a root that is off by at most 6 %, which is less than half a code. */
        const float value = v[i] * inverse_unit;
        const float root = from_bits((magnitude(value) >> roots) + (to_bits(1) - (to_bits(1) >> roots)));
        const int32_t code = round_to_code(value, root, phase, roots);
        codes[i] = (int32_t)choose(roots > 1 && to_bits(v[i]) == to_bits(largest), -8, code);
    }
}

/* Write the codes and headers of a tile. The blocks are short, so each step runs on all of them before the next:
 * their headers are then computed as a vector, and nothing waits for a division. */
INLINE void encode_sqrt4(const float *v, int8_t *codes, uint16_t *headers, int64_t count, int64_t block,
                         const int64_t fixed, int nearest, int32_t *wide_codes) {
    Blocks blocks;
    const int64_t block_count = (count + block - 1) / block;
    EACH_BLOCK(find_extremes(v + first, n, &blocks, b))
    EACH_BLOCK(measure_distances(v + first, n, &blocks, b))
    EACH(block_count) choose_header(&blocks, i, nearest);
    EACH(block_count) headers[i] = (uint16_t)(blocks.header[i] >> 16);
    EACH_BLOCK({
        if (blocks.inverse_unit[b] == 0) memset(wide_codes + first, 0, 4 * n);
        else if (blocks.mode[b] == POWER_2) round_to_sqrt4(v + first, wide_codes + first, n, &blocks, b, 1);
        else if (blocks.mode[b] == POWER_8) round_to_sqrt4(v + first, wide_codes + first, n, &blocks, b, 3);
        else round_to_sqrt4(v + first, wide_codes + first, n, &blocks, b, 2);
    })
    EACH(count) codes[i] = MIN((int8_t)wide_codes[i], 7);
}

/* A block's header as the decoder uses it. `offset` is twice the phase, minus 1. */
typedef struct { float unit, offset; int32_t mode; } Header;

INLINE Header read_header(const uint8_t *packet, int64_t index, const int kind) {
    const Layout *layout = get_layout(kind);
    const uint32_t bits = to_bits(read_scale(packet, index, kind));
    const int32_t mode = bits >> layout->mode_shift & 3, phase = bits >> layout->phase_shift & layout->phases;
    const float offset = (float)(phase - layout->phases / 2) * (float)(2.0 / layout->phases);
    return (Header){from_bits(bits & -(1 << layout->top_shift)) * count_units(mode, kind, 1), offset, mode};
}

/* The level of a code for the power 2**`roots`; see `Dithered._widen`. */
INLINE float compute_level(int32_t code, Header header, const int roots, const int kind) {
    const float level = (fabsf((float)code) + header.offset) * (float)code;
    if (roots == 1) return level;
    const float q = fabsf(level), w = (header.offset * header.offset - 1) * 0.25f, third = (float)(1.0 / 3);
    const float quadratic = (q + (w * 4 - 4 * third)) * q + ((w * 6 - 4) * w + 2 * third);
    const float cubic = quadratic * q + ((w * 4 - 4) * w + 4 * third) * w;
    const float wide = fabsf(roots == 3 ? cubic : q + w * 2) * level;
    return choose_float(kind == SQRT4 && code == -8, -count_units(header.mode, kind, 0), wide);
}

/* The layout of sqrt4: adjacent codes share a byte, with the first in its low half. */
INLINE void pack_pairs(uint8_t *bytes, const int8_t *codes, int64_t count) {
    EACH(count / 2) bytes[i] = (uint8_t)((codes[2 * i] & 15) | codes[2 * i + 1] * 16);
    if (count % 2) bytes[count / 2] = codes[count - 1] & 15;
}

INLINE void unpack_pairs(const uint8_t *bytes, int8_t *codes, int64_t count) {
    EACH(count / 2) {
        codes[2 * i] = (int8_t)(bytes[i] * 16) >> 4;
        codes[2 * i + 1] = (int8_t)bytes[i] >> 4;
    }
    if (count % 2) codes[count - 1] = (int8_t)(bytes[count / 2] * 16) >> 4;
}
