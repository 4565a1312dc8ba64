/* Copies between the codes in a packet and 32-bit integers, so that the loops that compute have only one width.
 * Compilers take several shuffles for what AVX2 does in one. The last loop of each function does the same in plain C,
 * for the remaining codes or for all. Codes of 4 and 5 bits are consecutive fields, the first in the lowest bits. */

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

/* Return the eight codes of 5 bits that begin at byte `first` of `window`, whose halves are equal. */
AVX2 INLINE __m256i extract_five_bits(__m256i window, int first) {
    /* Each code lies in two bytes, which go to the top of its lane. Then the code itself does. */
    const __m256i starts = _mm256_setr_epi32(0, 0, 1, 1, 2, 3, 3, 4);
    const __m256i pairs = _mm256_mullo_epi32(starts, _mm256_set1_epi32(0x01010000));
    const __m256i order = _mm256_add_epi32(pairs, _mm256_set1_epi32(0x01000000 + 0x01010000 * first));
    const __m256i shifts = _mm256_setr_epi32(11, 6, 9, 4, 7, 10, 5, 8);
    return _mm256_srai_epi32(_mm256_sllv_epi32(_mm256_shuffle_epi8(window, order), shifts), 27);
}

AVX2 OUTLINE void widen_five_bits_avx2(int32_t *codes, const uint8_t *bytes, int64_t n) {
    EACH(n / 32) { /* two windows of 16 bytes cover the 20 bytes, and read nothing beyond them */
        const __m256i front = _mm256_broadcastsi128_si256(_mm_loadu_si128((const __m128i *)(bytes + 20 * i)));
        const __m256i back = _mm256_broadcastsi128_si256(_mm_loadu_si128((const __m128i *)(bytes + 20 * i + 4)));
        __m256i *wide = (__m256i *)(codes + 32 * i);
        _mm256_storeu_si256(wide, extract_five_bits(front, 0));
        _mm256_storeu_si256(wide + 1, extract_five_bits(front, 5));
        _mm256_storeu_si256(wide + 2, extract_five_bits(back, 6));
        _mm256_storeu_si256(wide + 3, extract_five_bits(back, 11));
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

AVX2 OUTLINE void narrow_to_five_bits_avx2(uint8_t *bytes, const int32_t *codes, int64_t n) {
    const __m256i order = _mm256_setr_epi8(0, 1, 2, 3, 4, 8, 9, 10, 11, 12, -1, -1, -1, -1, -1, -1,
                                           -1, -1, -1, -1, -1, -1, 0, 1, 2, 3, 4, 8, 9, 10, 11, 12);
    EACH(n / 32) {
        const __m256i fields = _mm256_and_si256(load_as_bytes(codes + 32 * i), _mm256_set1_epi8(31));
        const __m256i twos = _mm256_maddubs_epi16(fields, _mm256_set1_epi16(32 << 8 | 1));
        const __m256i fours = _mm256_madd_epi16(twos, _mm256_set1_epi32(1024 << 16 | 1));
        const __m256i upper = _mm256_slli_epi64(_mm256_srli_epi64(fours, 32), 20);
        const __m256i eights = _mm256_or_si256(_mm256_and_si256(fours, _mm256_set1_epi64x(0xfffff)), upper);
        /* The first half now begins with its 10 bytes, and the second ends with its own. */
        const __m256i halves = _mm256_shuffle_epi8(eights, order);
        const __m128i low = _mm256_castsi256_si128(halves), high = _mm256_extracti128_si256(halves, 1);
        const int32_t first = _mm_cvtsi128_si32(low);
        memcpy(bytes + 20 * i, &first, 4);
        _mm_storeu_si128((__m128i *)(bytes + 20 * i + 4), _mm_or_si128(_mm_srli_si128(low, 4), high));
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

/* The bytes of `n` codes of 5 bits, as `Format.count_bytes` counts them. */
INLINE int64_t count_five_bit_bytes(int64_t n) { return (n + 1) / 2 + (n + 7) / 8; }

INLINE void widen_five_bits(int32_t *codes, const uint8_t *bytes, int64_t n) {
    for (int64_t done = TRY_AVX2(widen_five_bits_avx2, codes, bytes, n); done < n; done += 8) {
        const int64_t count = MIN(n - done, 8);
        uint64_t word = 0;
        EACH(count_five_bit_bytes(count)) word |= (uint64_t)bytes[done / 8 * 5 + i] << 8 * i;
        EACH(count) codes[done + i] = (int32_t)((word >> 5 * i & 31) ^ 16) - 16;
    }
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

INLINE void narrow_to_five_bits(uint8_t *bytes, const int32_t *codes, int64_t n) {
    for (int64_t done = TRY_AVX2(narrow_to_five_bits_avx2, bytes, codes, n); done < n; done += 8) {
        const int64_t count = MIN(n - done, 8);
        uint64_t word = 0;
        EACH(count) word |= (uint64_t)(codes[done + i] & 31) << 5 * i;
        EACH(count_five_bit_bytes(count)) bytes[done / 8 * 5 + i] = (uint8_t)(word >> 8 * i);
    }
}
