/* Chunked top-k: selection, and the Elias-Fano code of the indices (see codecs/chunks.py). */
#include "portable.h"

typedef struct {
    const float *x;     /* rows x width; for selection only */
    float *values;      /* rows x kept */
    int64_t *indices;   /* rows x kept; for decoding only */
    uint8_t *head;      /* the low bits of all rows, then their high bits */
    int64_t rows, width, kept, low, low_bytes, high_bytes;
} TopK;

/* A threshold that between `k` and `k + slack` of the distinct keys reach. Counting vectorizes; partitioning does not. */
INLINE int32_t find_threshold(const int32_t *keys, int64_t n, int64_t k, int64_t slack) {
    int32_t low = INT32_MAX, high = 0;
    EACH(n) { low = MIN(low, keys[i]); high = MAX(high, keys[i]); }
    for (int64_t reached = n; reached > k + slack && low < high;) {
        int32_t middle = high - (high - low) / 2, count = 0;
        EACH(n) count += keys[i] >= middle;
        high = count < k ? middle - 1 : high;
        low = count < k ? low : middle;
        reached = count < k ? reached : count;
    }
    return low;
}

/* Leave the ascending indices of the `k` largest magnitudes in `keys`. A key is a magnitude whose low bits hold the
 * index. The row is viewed as a matrix: the largest keys are in the columns with the largest maxima. */
INLINE void select_row(const float *x, int32_t width, int64_t k, int32_t *keys, int32_t *columns) {
    int32_t mask = 0, stride = (int32_t)MIN(width, MAX(64, 4 * k)), chosen = 0, found = 0;
    while (mask < width - 1) mask = 2 * mask + 1;
    EACH(stride) columns[i] = 0;
    for (int32_t at = 0; at < width; at += stride) {
        int32_t n = MIN(stride, width - at), last = width - 1 - at;
        EACH(n) {
            keys[at + i] = (magnitude(x[at + i]) & ~mask) | (last - (int32_t)i);
            columns[i] = MAX(columns[i], keys[at + i]);
        }
    }
    int32_t threshold = find_threshold(columns, stride, k, k / 16);
    for (int32_t i = 0; i < stride; i++) {
        int reaches = columns[i] >= threshold;
        columns[chosen] = i, chosen += reaches;
    }
    for (int32_t at = 0; at < width; at += stride) {
        for (int64_t i = 0; i < stride; i += 16) PREFETCH((uintptr_t)x + 4 * (i + width + at));
        while (chosen && at + columns[chosen - 1] >= width) chosen--;
        for (int32_t i = 0; i < chosen; i++) {
            int32_t key = keys[at + columns[i]];
            keys[found] = key, found += key >= threshold;
        }
    }
    threshold = find_threshold(keys, found, k, 0);
    for (int32_t i = 0, kept = 0; i < found; i++) {
        int32_t key = keys[i];
        keys[kept] = width - 1 - (key & mask), kept += key >= threshold;
    }
}

INLINE int encode_rows(const TopK *job, int64_t begin, int64_t end) {
    const TopK t = *job;
    int32_t *indices = malloc(8 * t.width + 8 * t.high_bytes);
    if (!indices) return OUT_OF_MEMORY;
    int8_t *codes = (int8_t *)(indices + 2 * t.width);
    for (int64_t row = begin; row < end; row++) {
        const float *x = t.x + row * t.width;
        select_row(x, (int32_t)t.width, t.kept, indices, indices + t.width);

        /* A selected zero is replaced by the index before it, or by the first nonzero. */
        int64_t first = 0;
        while (first < t.kept && x[indices[first]] == 0) first++;
        int32_t index = first < t.kept ? indices[first] : 0;
        memset(codes, 0, 8 * t.high_bytes);
        for (int64_t i = 0; i < t.kept; i++) {
            indices[i] = index = x[indices[i]] == 0 ? index : indices[i];
            t.values[row * t.kept + i] = x[index];
            codes[(index >> t.low) + i] = 1;
        }
        pack_codes(t.head + t.rows * t.low_bytes + row * t.high_bytes, t.high_bytes, 1, 0, codes, 8 * t.high_bytes);

        uint8_t *bytes = t.head + row * t.low_bytes;
        for (int bits = 8, shift = 0; bits; bits /= 2) {
            if (!(t.low & bits)) continue;
            EACH(t.kept) codes[i] = (int8_t)(indices[i] >> shift);
            pack_codes(bytes, (t.kept * bits + 7) / 8, bits, 0, codes, t.kept);
            bytes += (t.kept * bits + 7) / 8, shift += bits;
        }
    }
    free(indices);
    return OK;
}

/* The indices within each row. The head comes from a peer, so nothing in it is trusted. */
INLINE int decode_rows(const TopK *job, int64_t begin, int64_t end) {
    const TopK t = *job;
    int8_t *codes = malloc(8 * t.high_bytes);
    if (!codes) return OUT_OF_MEMORY;
    int corrupt = 0;
    for (int64_t row = begin; row < end && !corrupt; row++) {
        int64_t *indices = t.indices + row * t.kept;
        int32_t marks = 0;
        unpack_codes(t.head + t.rows * t.low_bytes + row * t.high_bytes, t.high_bytes, 1, 0, codes, 8 * t.high_bytes);
        EACH(8 * t.high_bytes) marks -= codes[i];
        if ((corrupt = marks != t.kept)) break;
        for (int64_t i = 0, found = 0; found < t.kept; i++) indices[found] = (i - found) << t.low, found -= codes[i];

        const uint8_t *bytes = t.head + row * t.low_bytes;
        for (int bits = 8, shift = 0; bits; bits /= 2) {
            if (!(t.low & bits)) continue;
            unpack_codes(bytes, (t.kept * bits + 7) / 8, bits, 0, codes, t.kept);
            EACH(t.kept) indices[i] += (codes[i] & ((1 << bits) - 1)) << shift;
            bytes += (t.kept * bits + 7) / 8, shift += bits;
        }
        EACH(t.kept) corrupt |= indices[i] >= t.width;
    }
    free(codes);
    return corrupt ? CORRUPT_PACKET : OK;
}

KERNEL(ptcollect_topk_encode, encode_rows, TopK)
KERNEL(ptcollect_topk_decode, decode_rows, TopK)
