/* Top-k of a whole tensor (see `largest` in codecs/sparse.py). */
#include "portable.h"

typedef struct {
    const void *x;
    int64_t *indices;   /* k, ascending */
    int64_t numel, k, is_double;
} Largest;

/* An integer that is ordered as |x[at]| is, with NaN last. */
INLINE int64_t read_key(const void *x, int64_t at, int is_double) {
    if (!is_double) return magnitude(((const float *)x)[at]);
    int64_t bits;
    memcpy(&bits, (const double *)x + at, 8);
    return bits & INT64_MAX;
}

/* A threshold that `k` keys reach and at most `k` exceed. Counting vectorizes; partitioning does not. */
INLINE int64_t bisect_keys(const int64_t *keys, int64_t n, int64_t k) {
    int64_t low = INT64_MAX, high = 0;
    EACH(n) { low = MIN(low, keys[i]); high = MAX(high, keys[i]); }
    for (int64_t reached = n; reached > k && low < high;) {
        int64_t below = low + (high - low) / 2, count = 0;
        EACH(n) count += keys[i] > below;
        if (count < k) high = below;
        else low = below + 1, reached = count;
    }
    return low;
}

INLINE int select_typed(const Largest t, int is_double) {
    enum { SAMPLES = 8192 };
    const int64_t nan = (is_double ? 0x7ffll << 52 : 0xff << 23) + 1;  /* all NaNs tie */
    const int64_t step = (t.numel / SAMPLES) | 1, samples = t.numel / step;  /* odd, so that it visits all columns */
    uint32_t *candidates = malloc(4 * t.numel);  /* mostly untouched */
    int64_t *keys = malloc(8 * samples), found = 0;
    if (!candidates || !keys) return free(candidates), free(keys), OUT_OF_MEMORY;

    /* A sample's threshold leaves few candidates. If it leaves too few, lower ones are tried, down to all nonzeros. */
    EACH(samples) keys[i] = MIN(read_key(t.x, i * step, is_double), nan);
    const int64_t share = t.k * samples / t.numel;
    for (int64_t margin = 8 + share / 8, least = nan; found < t.k && least > 1; margin *= 8) {
        least = share + margin < samples ? bisect_keys(keys, samples, share + margin) : 1;
        least = MAX(least, 1), found = 0;
        for (int64_t i = 0; i < t.numel; i++) {
            candidates[found] = (uint32_t)i, found += read_key(t.x, i, is_double) >= least;
        }
    }
    free(keys);
    if (found < t.k) {  /* all nonzeros, and the first zeros */
        for (int64_t i = 0, kept = 0, zeros = t.k - found; kept < t.k; i++) {
            int is_zero = !read_key(t.x, i, is_double);
            t.indices[kept] = i, kept += !is_zero | (zeros > 0), zeros -= is_zero;
        }
        return free(candidates), OK;
    }
    if (!(keys = malloc(8 * found))) return free(candidates), OUT_OF_MEMORY;

    EACH(found) keys[i] = MIN(read_key(t.x, candidates[i], is_double), nan);
    int64_t least = bisect_keys(keys, found, t.k), ties = t.k;
    EACH(found) ties -= keys[i] > least;
    for (int64_t i = 0, kept = 0; kept < t.k; i++) {
        int tie = (keys[i] == least) & (ties > 0);
        t.indices[kept] = candidates[i], kept += (keys[i] > least) | tie, ties -= tie;
    }
    free(candidates), free(keys);
    return OK;
}

INLINE int select_largest(const Largest *job, int64_t begin, int64_t end) {
    (void)begin, (void)end;
    return job->is_double ? select_typed(*job, 1) : select_typed(*job, 0);
}

KERNEL(ptcollect_largest, select_largest, Largest)
