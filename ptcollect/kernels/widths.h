/* Copies between the codes in a packet and 32-bit integers, so that the loops that compute have only one width.
 * Compilers take several shuffles for what AVX2 does in one. The last loop of each function does the same in plain C,
 * for the remaining codes or for all. Of two nibbles in a byte, the first is in the low half. */

#if defined(__x86_64__) && defined(__GNUC__) && !defined(BASELINE_ONLY)
#include <immintrin.h>
#define AVX2 __attribute__((target("avx2")))
/* Run `function` on whole runs of 32 codes, and return how many codes that were. */
#define TRY_AVX2(function, to, from, n) (__builtin_cpu_supports("avx2") ? (function(to, from, n & -32), n & -32) : 0)

AVX2 OUTLINE void widen_bytes_avx2(int32_t *codes, const int8_t *bytes, int64_t n) {
    EACH_UNROLLED(n / 8) {
        const __m128i narrow = _mm_loadl_epi64((const __m128i *)(bytes + 8 * i));
        _mm256_storeu_si256((__m256i *)codes + i, _mm256_cvtepi8_epi32(narrow));
    }
}

AVX2 OUTLINE void widen_nibbles_avx2(int32_t *codes, const int8_t *bytes, int64_t n) {
    const __m256i shifts = _mm256_setr_epi32(28, 24, 20, 16, 12, 8, 4, 0);
    EACH_UNROLLED(n / 8) {
        int32_t word;
        memcpy(&word, bytes + 4 * i, 4);
        const __m256i leading = _mm256_sllv_epi32(_mm256_set1_epi32(word), shifts);
        _mm256_storeu_si256((__m256i *)codes + i, _mm256_srai_epi32(leading, 28));
    }
}

/* Return 32 codes as bytes. Packing works within each half of a vector, so a permutation restores their order. */
AVX2 INLINE __m256i load_as_bytes(const int32_t *codes) {
    const __m256i *wide = (const __m256i *)codes;
    const __m256i first = _mm256_packs_epi32(_mm256_loadu_si256(wide), _mm256_loadu_si256(wide + 1));
    const __m256i second = _mm256_packs_epi32(_mm256_loadu_si256(wide + 2), _mm256_loadu_si256(wide + 3));
    return _mm256_permutevar8x32_epi32(_mm256_packs_epi16(first, second), _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
}

AVX2 OUTLINE void narrow_to_bytes_avx2(int8_t *bytes, const int32_t *codes, int64_t n) {
    EACH(n / 32) _mm256_storeu_si256((__m256i *)bytes + i, load_as_bytes(codes + 32 * i));
}

AVX2 OUTLINE void narrow_to_nibbles_avx2(int8_t *bytes, const int32_t *codes, int64_t n) {
    EACH(n / 32) {
        const __m256i nibbles = _mm256_and_si256(load_as_bytes(codes + 32 * i), _mm256_set1_epi8(15));
        const __m256i pairs = _mm256_maddubs_epi16(nibbles, _mm256_set1_epi16(16 << 8 | 1));
        const __m128i low = _mm256_castsi256_si128(pairs), high = _mm256_extracti128_si256(pairs, 1);
        _mm_storeu_si128((__m128i *)bytes + i, _mm_packus_epi16(low, high));
    }
}
#else
#define TRY_AVX2(function, to, from, n) 0
#endif

INLINE void widen_bytes(int32_t *codes, const int8_t *bytes, int64_t n) {
    const int64_t done = TRY_AVX2(widen_bytes_avx2, codes, bytes, n);
    EACH(n - done) codes[done + i] = bytes[done + i];
}

INLINE void widen_nibbles(int32_t *codes, const int8_t *bytes, int64_t n) {
    const int64_t done = TRY_AVX2(widen_nibbles_avx2, codes, bytes, n);
    codes += done, bytes += done / 2, n -= done;
    EACH(n / 2) {
        codes[2 * i] = (int8_t)(bytes[i] * 16) >> 4;
        codes[2 * i + 1] = bytes[i] >> 4;
    }
    if (n % 2) codes[n - 1] = (int8_t)(bytes[n / 2] * 16) >> 4;
}

INLINE void narrow_to_bytes(int8_t *bytes, const int32_t *codes, int64_t n) {
    const int64_t done = TRY_AVX2(narrow_to_bytes_avx2, bytes, codes, n);
    EACH(n - done) bytes[done + i] = (int8_t)codes[done + i];
}

INLINE void narrow_to_nibbles(int8_t *bytes, const int32_t *codes, int64_t n) {
    const int64_t done = TRY_AVX2(narrow_to_nibbles_avx2, bytes, codes, n);
    codes += done, bytes += done / 2, n -= done;
    EACH(n / 2) bytes[i] = (int8_t)((codes[2 * i] & 15) | codes[2 * i + 1] * 16);
    if (n % 2) bytes[n / 2] = (int8_t)(codes[n - 1] & 15);
}
