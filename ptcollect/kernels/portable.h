/* Shared by the kernels: plain C99, without headers of Python or torch.
 * Build with -ffp-contract=off: a fused multiply-add rounds differently from torch's separate operations. */
#pragma once
#include <float.h>
#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#ifdef _MSC_VER
#define EXPORT __declspec(dllexport)
#define INLINE static __forceinline
#define OUTLINE static __declspec(noinline)
#define PREFETCH(address)
#define UNROLL_9
#else
#define EXPORT __attribute__((visibility("default")))
#define INLINE static inline __attribute__((always_inline))
#define OUTLINE static __attribute__((noinline))
#define PREFETCH(address) __builtin_prefetch((const void *)(address))
#define UNROLL_9 _Pragma("GCC unroll 9")
#endif

/* A loop whose arrays are identical or disjoint, so that it can be vectorized without alias checks. */
#if defined(__GNUC__) && !defined(__clang__)
#define EACH(n) _Pragma("GCC ivdep") for (int64_t i = 0; i < (n); i++)
#define EACH_UNROLLED(n) _Pragma("GCC unroll 4") EACH(n) /* for the shortest bodies; Clang unrolls them by itself */
#else
#define EACH(n) for (int64_t i = 0; i < (n); i++)
#define EACH_UNROLLED EACH
#endif

/* Define the function `name`, which calls `body` and whose code is not copied into its callers.
 * On x86-64 it is compiled twice, and AVX2 is chosen at run time. */
#if defined(__x86_64__) && defined(__GNUC__) && !defined(BASELINE_ONLY)
#define DISPATCH(name, body, parameters, arguments)                                                               \
    __attribute__((target("avx2"))) OUTLINE int name##_avx2 parameters { return body arguments; }                 \
    OUTLINE int name##_baseline parameters { return body arguments; }                                             \
    INLINE int name parameters {                                                                                  \
        return __builtin_cpu_supports("avx2") ? name##_avx2 arguments : name##_baseline arguments;                \
    }
#else
#define DISPATCH(name, body, parameters, arguments) OUTLINE int name parameters { return body arguments; }
#endif

/* Export `body` as `name`. */
#define KERNEL(name, body, Job)                                                                                   \
    DISPATCH(dispatch_##name, body, (const Job *job, int64_t begin, int64_t end), (job, begin, end))              \
    EXPORT int name(const Job *job, int64_t begin, int64_t end) { return dispatch_##name(job, begin, end); }

#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define MAX(a, b) ((a) > (b) ? (a) : (b))

enum { OK, OUT_OF_MEMORY, CORRUPT_PACKET };

INLINE uint32_t to_bits(float x) { uint32_t u; memcpy(&u, &x, 4); return u; }
INLINE float from_bits(uint32_t u) { float x; memcpy(&x, &u, 4); return x; }
/* An integer that is ordered as |x| is, with NaN last. */
INLINE int32_t magnitude(float x) { return (int32_t)(to_bits(x) & 0x7fffffff); }

/* The layout of codecs.pack: code `at` of a row of `size` bytes is field at / size of byte at % size.
 * Codes must be packed in ascending order, because field 0 initializes its byte. */
INLINE void pack_codes(uint8_t *bytes, int64_t size, int bits, int64_t at, const int8_t *codes, int64_t count) {
    for (int64_t shift = at / size * bits, first = at % size; count; shift += bits, first = 0) {
        int64_t n = MIN(count, size - first);
        uint8_t mask = (uint8_t)((1 << bits) - 1), factor = (uint8_t)(1 << shift), *to = bytes + first;
        if (shift) { EACH(n) to[i] |= (uint8_t)((codes[i] & mask) * factor); }
        else { EACH(n) to[i] = codes[i] & mask; }
        codes += n, count -= n;
    }
}

/* The inverse, with the top bit of each field as its sign. */
INLINE void unpack_codes(const uint8_t *bytes, int64_t size, int bits, int64_t at, int8_t *codes, int64_t count) {
    for (int64_t shift = at / size * bits, first = at % size; count; shift += bits, first = 0) {
        int64_t n = MIN(count, size - first);
        uint8_t factor = (uint8_t)(1 << (8 - bits - shift));
        EACH(n) codes[i] = (int8_t)((int8_t)(bytes[first + i] * factor) >> (8 - bits));
        codes += n, count -= n;
    }
}

/* Copy past the caches, which saves reading the destination first. Call END_STREAMING before the kernel returns. */
#if defined(__x86_64__) || defined(_M_X64)
#include <xmmintrin.h>
#ifdef __GNUC__
/* Skylake, Cascade Lake and Cooper Lake Xeons write faster through their caches. Only their core has AVX-512BW without
 * VBMI; GCC 8 does not know all their names. */
#define IS_SKYLAKE_XEON (__builtin_cpu_supports("avx512bw") && !__builtin_cpu_supports("avx512vbmi"))
#else
#define IS_SKYLAKE_XEON 0
#endif
#define CAN_STREAM (!IS_SKYLAKE_XEON)
#define END_STREAMING _mm_sfence()
INLINE void stream_floats(float *to, const float *from, int64_t n) {
    for (; n && (uintptr_t)to % 16; n--) *to++ = *from++;
    for (; n >= 16; n -= 16, to += 16, from += 16) {
        UNROLL_9 for (int i = 0; i < 16; i += 4) _mm_stream_ps(to + i, _mm_loadu_ps(from + i));
    }
    for (; n >= 4; n -= 4, to += 4, from += 4) _mm_stream_ps(to, _mm_loadu_ps(from));
    while (n--) *to++ = *from++;
}
#else
#define CAN_STREAM 0
#define END_STREAMING
INLINE void stream_floats(float *to, const float *from, int64_t n) { memcpy(to, from, 4 * n); }
#endif
