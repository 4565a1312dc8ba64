/* One hop of a reducer (see hop.py) in a single pass over memory, tile by tile in the L1 cache.
 * cpu.py checks every pointer and size. */
#include "portable.h"

enum { INT8, INT4, SIGN, BF16, FP16, FP32 };
enum { TILE = 256, AHEAD = 2048 /* bytes to prefetch */, INFINITE = 0x7f800000, QUIET_NAN = 0x7fc00000 };

/* A vector stored in several tensors. Tensor k holds the elements from bounds[k] to bounds[k + 1]. */
typedef struct {
    const int64_t *addresses, *bounds; /* NULL: the operand is absent */
    int64_t start, is_bf16;
} Row;

typedef struct {
    Row x, carried, residual, out;
    const uint8_t *received;
    uint8_t *packet; /* NULL: `out` gets the sum itself, after its old content has moved to `residual` */
    int64_t numel, kind, block, group, saturates, adds_residual;
    double keep, alpha, divisor, unit, scale;
} Hop;

EXPORT uint32_t ptcollect_checksum(void) { return SOURCE_CHECKSUM; }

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

/* Rows ---------------------------------------------------------------------------------------------------------- */

INLINE void prefetch(const void *tile, int64_t bytes) {
    for (int64_t i = 0; i < MIN(bytes, AHEAD); i += 64) PREFETCH((uintptr_t)tile + AHEAD + i);
}

/* Advance `row` to element `at` and return its address; `n` is cut to what that tensor holds. */
INLINE void *seek(Row *row, int64_t at, int64_t *n) {
    at += row->start;
    while (row->bounds[1] <= at) row->bounds++, row->addresses++;
    *n = MIN(*n, row->bounds[1] - at);
    return (void *)(uintptr_t)(row->addresses[0] + (at - row->bounds[0]) * (row->is_bf16 ? 2 : 4));
}

/* The address of a tile if it lies in one float32 tensor, and `buffer` otherwise. */
INLINE float *locate(Row *row, int64_t at, int64_t count, float *buffer) {
    int64_t n = count;
    void *address = seek(row, at, &n);
    prefetch(address, 4 * n);
    return n == count && !row->is_bf16 ? address : buffer;
}

INLINE float *load(Row *row, int64_t at, int64_t count, float *buffer) {
    float *tile = locate(row, at, count, buffer);
    Row cursor = *row;
    for (int64_t done = 0, n; tile == buffer && (n = count - done); done += n) {
        const void *from = seek(&cursor, at + done, &n);
        if (row->is_bf16) { EACH(n) buffer[done + i] = from_bf16(((const uint16_t *)from)[i]); }
        else memcpy(buffer + done, from, 4 * n);
    }
    return tile;
}

INLINE void store(Row *row, int64_t at, int64_t count, const float *tile) {
    for (int64_t done = 0, n; (n = count - done); done += n) {
        void *to = seek(row, at + done, &n);
        if (row->is_bf16) narrow(tile + done, to, n, BF16, 1, 0);
        else if (to != tile + done) memmove(to, tile + done, 4 * n);
    }
}

/* Blocks -------------------------------------------------------------------------------------------------------- */

/* The mean magnitude of `factor` times a block, summed in the order of codecs.sign.fold_rows. */
INLINE float encode_signs(const float *v, int8_t *codes, int64_t n, float factor, float *sums) {
    EACH(n) { codes[i] = -(v[i] * factor >= 0); sums[i] = fabsf(v[i] * factor); }
    for (int64_t width = n, half; width > 1; width = half) {
        half = (width + 1) / 2;
        EACH(width - half) sums[i] += sums[half + i];
    }
    return sums[0] / (float)n;
}

/* Write the codes of a block and return its scale. No code times a finite scale overflows. */
INLINE float encode_block(const float *v, int8_t *codes, int64_t n, const int kind, float *scratch) {
    const int levels = kind == INT8 ? 127 : kind == INT4 ? 7 : 1;
    const float limit = (float)((double)FLT_MAX / levels * (1 - FLT_EPSILON));
    float scale, factor = 1;
    if (kind == SIGN) {
        scale = encode_signs(v, codes, n, 1, scratch);
        if (!(scale < 0x1p100f)) scale = encode_signs(v, codes, n, 0x1p-20f, scratch), factor = 0x1p20f;
    } else {
        int32_t largest = 0;
        EACH(n) largest = MAX(largest, magnitude(v[i]));
        scale = from_bits(largest) / levels;
        float divisor = scale > 0x1p-141f ? scale : INFINITY;
        EACH(n) codes[i] = (int8_t)to_bits(v[i] / divisor + 0x1.8p23f); /* the sum rounds; its low byte is the code */
    }
    return magnitude(scale) < INFINITE ? MIN(scale * factor, limit) : from_bits(QUIET_NAN);
}

/* Run `statement` for each block of a tile of `count`. Whole blocks get a copy with a constant `n`, to be unrolled. */
#define EACH_BLOCK(statement)                                                                                     \
    for (int64_t b = 0, first = 0; first < count; b++, first += block) {                                          \
        if (count - first >= block) { const int64_t n = block; statement; }                                       \
        else { const int64_t n = count - first; statement; }                                                      \
    }

/* Element `i` of the codes, in units of its scale. */
INLINE float decode(const void *codes, int64_t i, const int kind) {
    if (kind == FP32) return ((const float *)codes)[i];
    if (kind >= BF16) return (kind == BF16 ? from_bf16 : from_fp16)(((const uint16_t *)codes)[i]);
    return (float)(kind == SIGN ? -(((const int8_t *)codes)[i] | 1) : ((const int8_t *)codes)[i]);
}

/* Run `statement` for each element `k` of a tile, with `value` as `alpha` times what `packet` holds for it. */
#define EACH_VALUE(packet, codes, alpha, statement) EACH_BLOCK({                                                  \
    float factor = (float)((alpha) * (kind >= BF16 ? unscale : ((const float *)(packet))[at / block + b]));       \
    EACH(n) { int64_t k = first + i; float value = decode(codes, k, kind) * factor; statement; }                  \
})

/* The hop ------------------------------------------------------------------------------------------------------- */

INLINE int run_tiles(Hop h, int64_t begin, int64_t end, const int kind, const int64_t block) {
    const int bits = kind == INT8 ? 8 : kind == INT4 ? 4 : kind == SIGN ? 1 : kind == FP32 ? 32 : 16;
    const int64_t head = kind >= BF16 ? 0 : (h.numel + block - 1) / block * 4;
    const int64_t tile = MIN(MAX(1, TILE / block) * block, end - begin);
    const float keep = (float)h.keep, divisor = (float)h.divisor, unit = (float)h.unit;
    const double unscale = 1 / h.scale;
    void *memory = malloc(9 * tile + 64);
    if (!memory) return OUT_OF_MEMORY;
    float *buffer = (float *)(((uintptr_t)memory + 63) & ~(uintptr_t)63), *spare = buffer + tile;
    int8_t *unpacked = (int8_t *)(spare + tile);

    for (int64_t group = begin; group < end; group += h.group) { /* narrow codes are packed group by group */
        const int64_t stop = MIN(group + h.group, end), bytes = ((stop - group) * bits + 7) / 8;
        for (int64_t at = group; at < stop; at += tile) {
            const int64_t count = MIN(tile, stop - at), offset = head + (bits < 8 ? group : at) * bits / 8;
            if (!h.packet && h.residual.addresses) {
                const float *old = load(&h.out, at, count, spare);
                float *to = locate(&h.residual, at, count, spare);
                EACH(count) to[i] = old[i];
                store(&h.residual, at, count, to);
            }
            float *sum = h.packet ? buffer : locate(&h.out, at, count, buffer);
            const float *v = h.x.addresses ? load(&h.x, at, count, buffer) : NULL;
            if (h.carried.addresses) {
                const float *carried = load(&h.carried, at, count, spare);
                EACH(count) sum[i] = v[i] + carried[i];
                v = sum;
            }
            if (h.received) {
                const void *codes = bits < 8 ? (const void *)unpacked : h.received + offset;
                if (bits < 8) unpack_codes(h.received + offset, bytes, bits, at - group, unpacked, count);
                if (bits >= 8) prefetch(codes, count * bits / 8);
                if (v && kind == FP32) { /* rounded once, as by torch's add with alpha */
                    EACH(count) sum[i] = (float)(v[i] * keep + ((const float *)codes)[i] * h.alpha);
                } else if (v) EACH_VALUE(h.received, codes, h.alpha, sum[k] = v[k] * keep + value)
                else EACH_VALUE(h.received, codes, h.alpha, sum[k] = value)
                v = sum;
            }
            if (divisor != 1) {
                EACH(count) sum[i] = v[i] / divisor;
                v = sum;
            }
            if (!h.packet) {
                store(&h.out, at, count, v);
                continue;
            }

            int8_t *codes = bits < 8 ? unpacked : (int8_t *)h.packet + offset;
            if (bits >= 16) prefetch(codes, count * bits / 8);
            if (kind == FP32) { EACH(count) ((float *)codes)[i] = v[i]; }
            else if (kind >= BF16) narrow(v, (uint16_t *)codes, count, kind, (float)h.scale, h.saturates);
            else EACH_BLOCK(((float *)h.packet)[at / block + b] = encode_block(v + first, codes + first, n, kind, spare))
            if (bits < 8) pack_codes(h.packet + offset, bytes, bits, at - group, codes, count);

            if (h.residual.addresses) {
                float *to = h.adds_residual ? load(&h.residual, at, count, spare) : locate(&h.residual, at, count, spare);
                if (h.adds_residual) EACH_VALUE(h.packet, codes, 1, to[k] += (v[k] - value) * unit)
                else EACH_VALUE(h.packet, codes, 1, to[k] = (v[k] - value) * unit)
                store(&h.residual, at, count, to);
            }
            if (h.out.addresses) {
                float *to = locate(&h.out, at, count, spare);
                EACH_VALUE(h.packet, codes, 1, to[k] = value)
                store(&h.out, at, count, to);
            }
        }
    }
    free(memory);
    return OK;
}

/* A dense hop without arithmetic copies whole tensors, which memcpy does faster than tiles. */
INLINE int try_copy(Hop h, int64_t begin, int64_t end) {
    if (h.carried.addresses || h.residual.addresses || h.divisor != 1) return 0;
    if (h.packet && !h.received && !h.out.addresses) {
        float *to = (float *)h.packet + begin, *from = load(&h.x, begin, end - begin, to);
        if (from != to) memcpy(to, from, 4 * (end - begin));
        return 1;
    }
    if (h.packet || h.x.addresses || h.alpha != 1) return 0;
    store(&h.out, begin, end - begin, (const float *)h.received + begin);
    return 1;
}

/* Elements from `begin`, the start of a group, to `end`. The default block sizes are compiled as constants. */
INLINE int run_hop(const Hop *h, int64_t begin, int64_t end) {
    if (h->kind == FP32 && try_copy(*h, begin, end)) return OK;
    if (h->kind == INT8 && h->block == 256) return run_tiles(*h, begin, end, INT8, 256);
    if (h->kind == INT4 && h->block == 64) return run_tiles(*h, begin, end, INT4, 64);
    switch (h->kind) {
    case INT8: return run_tiles(*h, begin, end, INT8, h->block);
    case INT4: return run_tiles(*h, begin, end, INT4, h->block);
    case SIGN: return run_tiles(*h, begin, end, SIGN, h->block);
    case BF16: return run_tiles(*h, begin, end, BF16, TILE);
    case FP16: return run_tiles(*h, begin, end, FP16, TILE);
    default: return run_tiles(*h, begin, end, FP32, TILE);
    }
}

KERNEL(ptcollect_hop, run_hop, Hop)
