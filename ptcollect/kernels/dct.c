/* The cosine transform of tiles in both directions (see transforms/tiles.py and `product` in orthonormal.py).
 * Both factors are rounded so that every sum of their products is exact, so any order gives the bits of the eager code. */
#include "portable.h"

typedef struct {
    const double *matrix;   /* size x size, rounded; a basis vector in each row */
    int64_t size;
    double shift;           /* times a line's power of two: adding and subtracting that rounds the line */
} Basis;

typedef struct {
    const float *x;         /* a matrix, or its tiles one after the other if `inverse` */
    float *out;             /* the other layout */
    Basis down, across;
    int64_t columns, inverse;
} Dct;

/* The auto-vectorizer does not keep the sums of a product in registers. A vector wider than a register is slower than
 * the eager code, which therefore runs on x86-64 without AVX2. */
#if defined(__x86_64__) && defined(__GNUC__) && !defined(BASELINE_ONLY)
typedef double Vector __attribute__((vector_size(32), may_alias));
#define IS_SUPPORTED __builtin_cpu_supports("avx2")
#define MAY_HAVE_AVX512
#include <immintrin.h>
#elif defined(__GNUC__)
typedef double Vector __attribute__((vector_size(16), may_alias));
#define IS_SUPPORTED 1
#else
typedef double Vector;
#define IS_SUPPORTED 1
#endif

enum { UNSUPPORTED = CORRUPT_PACKET + 1 };
enum { LANES = 16, VECTORS = LANES * sizeof(double) / sizeof(Vector) };
typedef Vector Lanes[VECTORS];  /* one element of each of the lines that are transformed together */

/* How often lines can be folded in half: even basis vectors are symmetric and odd ones antisymmetric, recursively. */
INLINE int count_folds(Basis basis) {
    for (int folds = 0;; folds++) {
        int64_t n = basis.size >> folds;
        int differs = n % 2 || n < 4;
        for (int64_t k = 0; k < n && !differs; k++) {
            const double *row = basis.matrix + (k << folds) * basis.size, sign = k % 2 ? -1 : 1;
            EACH(n / 2) differs |= row[i] != sign * row[n - 1 - i];
        }
        if (differs) return folds;
    }
}

#ifdef MAY_HAVE_AVX512
/* `multiply` for multiples of 4, in a quarter of the instructions. The sums are exact, so fusing changes no bit. */
__attribute__((target("avx512f"))) static void multiply_avx512(Lanes *to, int64_t to_step, Lanes *from, int64_t from_step,
                                                               const double *matrix, int64_t k_step, int64_t j_step, int64_t n) {
    for (int64_t k = 0; k < n; k += 4) {
        __m512d sums[4][2] = {{{0}}};
        for (int64_t j = 0; j < n; j++) {
            const __m512d *x = (const __m512d *)from[j * from_step];
            for (int row = 0; row < 4; row++) {
                const __m512d factor = _mm512_set1_pd(matrix[(k + row) * k_step + j * j_step]);
                for (int i = 0; i < 2; i++) sums[row][i] = _mm512_fmadd_pd(factor, x[i], sums[row][i]);
            }
        }
        for (int row = 0; row < 4; row++) for (int i = 0; i < 2; i++) ((__m512d *)to[(k + row) * to_step])[i] = sums[row][i];
    }
}
#endif

/* to[k * to_step] = the sum over j of matrix[k * k_step + j * j_step] * from[j * from_step], for k and j below n. */
INLINE void multiply(Lanes *to, int64_t to_step, Lanes *from, int64_t from_step,
                     const double *matrix, int64_t k_step, int64_t j_step, int64_t n) {
#ifdef MAY_HAVE_AVX512
    if (n % 4 == 0 && __builtin_cpu_supports("avx512f")) {
        multiply_avx512(to, to_step, from, from_step, matrix, k_step, j_step, n);
        return;
    }
#endif
    for (int64_t k = 0; k < n; k += 2) {
        int64_t next = MIN(k + 1, n - 1);
        Lanes a = {0}, b = {0};
        const double *p = matrix + k * k_step, *q = matrix + next * k_step;
        for (int64_t j = 0; j < n; j++) {
            const Vector *x = from[j * from_step];
            for (int i = 0; i < VECTORS; i++) a[i] += p[j * j_step] * x[i], b[i] += q[j * j_step] * x[i];
        }
        for (int i = 0; i < VECTORS; i++) to[k * to_step][i] = a[i], to[next * to_step][i] = b[i];
    }
}

/* Replace each element and its mirror image by their sum and their difference. */
INLINE void fold(Lanes *x, int64_t n) {
    for (int64_t j = 0; j < n / 2; j++) {
        Vector *a = x[j], *b = x[n - 1 - j];
        for (int i = 0; i < VECTORS; i++) { Vector p = a[i], q = b[i]; a[i] = p + q, b[i] = p - q; }
    }
}

/* y = matrix x, which overwrites x. Folding leaves a third of the products. */
INLINE void apply_forward(Basis basis, int folds, Lanes *x, Lanes *y) {
    int64_t n = basis.size, step = 1;
    for (; folds--; n /= 2, step *= 2) {
        fold(x, n);
        multiply(y + step, 2 * step, x + n - 1, -1, basis.matrix + step * basis.size, 2 * step * basis.size, 1, n / 2);
    }
    multiply(y, step, x, 1, basis.matrix, step * basis.size, 1, n);
}

/* y = matrix' x: the same steps, transposed. */
INLINE void apply_inverse(Basis basis, int folds, Lanes *x, Lanes *y) {
    int64_t n = basis.size >> folds, step = (int64_t)1 << folds;
    multiply(y, 1, x, step, basis.matrix, 1, step * basis.size, n);
    while (folds--) {
        n *= 2, step /= 2;
        multiply(y + n - 1, -1, x + step, 2 * step, basis.matrix + step * basis.size, 1, 2 * step * basis.size, n / 2);
        fold(y, n);
    }
}

/* Round LANES rows of `n` elements, each by its largest magnitude, and transpose them into `x`. */
INLINE void load_lines(const float *rows, int64_t step, int64_t n, double shift, Lanes *x, float *scratch) {
    float *low = scratch + LANES * n, *high = low + 8 * n;
    for (int half = 0; half < 2; half++) {  /* compilers transpose 8 rows with shuffles, but not 16 */
        EACH(n) for (int lane = 0; lane < 8; lane++) low[(half * n + i) * 8 + lane] = rows[(8 * half + lane) * step + i];
    }
    for (int64_t j = 0; j < n; j++) {
        memcpy(scratch + LANES * j, low + 8 * j, 8 * sizeof(float));
        memcpy(scratch + LANES * j + 8, high + 8 * j, 8 * sizeof(float));
    }
    EACH(LANES * n) ((double *)x)[i] = scratch[i];
    Lanes shifts;
    int32_t largest[LANES] = {0};
    for (int64_t j = 0; j < n; j++) EACH(LANES) largest[i] = MAX(largest[i], magnitude(scratch[LANES * j + i]));
    EACH(LANES) {
        double power = from_bits(largest[i]);
        uint64_t bits;
        memcpy(&bits, &power, 8), bits &= 0x7ffull << 52, memcpy(&power, &bits, 8);
        ((double *)shifts)[i] = power * shift;
    }
    for (int64_t j = 0; j < n; j++) for (int i = 0; i < VECTORS; i++) x[j][i] = x[j][i] + shifts[i] - shifts[i];
}

/* Transform `count` rows of `from`, LANES at least, into the columns of `to`. `x` has room for two lines. */
INLINE void transform_lines(Basis basis, int folds, int inverse, int64_t count,
                            const float *from, int64_t from_step, float *to, int64_t to_step, Lanes *x) {
    const int64_t n = basis.size;
    Lanes *y = x + n;
    for (int64_t at = 0; at < count; at += LANES) {
        at = MIN(at, count - LANES);
        load_lines(from + at * from_step, from_step, n, basis.shift, x, (float *)y);
        for (int64_t row = at; row < at + LANES; row++) {  /* the tile to the right */
            for (int64_t i = n; i < 2 * n; i += 16) PREFETCH((uintptr_t)from + 4 * (row * from_step + i));
        }
        for (int64_t k = 0; k < n; k++) PREFETCH(to + k * to_step + at);
        if (inverse) apply_inverse(basis, folds, x, y);
        else apply_forward(basis, folds, x, y);
        for (int64_t k = 0; k < n; k++) EACH(LANES) to[k * to_step + at + i] = (float)((double *)y[k])[i];
    }
}

/* The offset of a tile's first element in the matrix, or among the tiles. */
INLINE int64_t locate_tile(const Dct *t, int64_t tile, int in_matrix) {
    int64_t column = in_matrix ? tile % t->columns : 0;
    return ((tile - column) * t->down.size + column) * t->across.size;
}

INLINE int transform_tiles(const Dct *job, int64_t begin, int64_t end) {
    if (!IS_SUPPORTED) return UNSUPPORTED;
    const Dct t = *job;
    const int inverse = (int)t.inverse, folds_down = count_folds(t.down), folds_across = count_folds(t.across);
    const int64_t height = t.down.size, width = t.across.size, side = MAX(height, width);
    const int64_t x_step = inverse ? width : t.columns * width, out_step = inverse ? t.columns * width : width;
    const int thin = MIN(height, width) < LANES, group = thin ? LANES : 1;  /* thin tiles are gathered to fill the lanes */
    char *memory = calloc(64 + 2 * side * sizeof(Lanes) + 2 * group * height * width * sizeof(float), 1);
    if (!memory) return OUT_OF_MEMORY;
    Lanes *scratch = (Lanes *)(memory + (0 - (uintptr_t)memory) % 64);
    float *gathered = (float *)(scratch + 2 * side), *turned = gathered + group * height * width;
    for (int64_t first = begin; first < end; first += group) {
        const int64_t count = thin ? MIN(group, end - first) : 0;
        for (int64_t tile = 0; tile < count; tile++) {
            const float *x = t.x + locate_tile(&t, first + tile, !inverse);
            for (int64_t row = 0; row < height; row++) {
                EACH(width) gathered[(tile * height + row) * width + i] = x[row * x_step + i];
            }
        }
        const float *from = thin ? gathered : t.x + locate_tile(&t, first, !inverse);
        float *to = thin ? gathered : t.out + locate_tile(&t, first, inverse);
        const int64_t rows = group * height, columns = width * group;
        transform_lines(t.across, folds_across, inverse, rows, from, thin ? width : x_step, turned, rows, scratch);
        transform_lines(t.down, folds_down, inverse, columns, turned, height, to, thin ? columns : out_step, scratch);
        for (int64_t tile = 0; tile < count; tile++) {  /* `gathered` is now height x width x group */
            float *out = t.out + locate_tile(&t, first + tile, inverse);
            for (int64_t row = 0; row < height; row++) {
                EACH(width) out[row * out_step + i] = gathered[(row * width + i) * LANES + tile];
            }
        }
    }
    free(memory);
    return OK;
}

KERNEL(ptcollect_dct, transform_tiles, Dct)
