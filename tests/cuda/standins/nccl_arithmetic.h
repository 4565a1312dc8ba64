// NCCL's reductions, rounded to the element type after every step.
#pragma once

#define __CUDA_BF16_TYPES_EXIST__  // older releases declare ncclBfloat16 only with it
#include <nccl.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstdint>
#include <type_traits>
#include <vector>

namespace standin {

struct BFloat16 {
  uint16_t bits;

  BFloat16(float value) {
    auto wide = std::bit_cast<uint32_t>(value);
    bits = std::isnan(value) ? 0x7FFF : (wide + 0x7FFF + (wide >> 16 & 1)) >> 16;  // to nearest, ties to even
  }

  operator float() const { return std::bit_cast<float>(uint32_t{bits} << 16); }
};

struct Reduction {
  int op;             // an ncclRedOp_t
  double factor = 1;  // of a PreMulSum
};

using Contributions = std::vector<std::vector<char>>;  // the bytes of each rank

inline size_t get_element_size(ncclDataType_t type) {
  static const size_t sizes[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
  return sizes[type];
}

inline double read_scalar(const void* address, ncclDataType_t type) {
  switch (type) {
    case ncclFloat64: return *static_cast<const double*>(address);
    case ncclFloat32: return *static_cast<const float*>(address);
    case ncclFloat16: return *static_cast<const _Float16*>(address);
    default: return *static_cast<const BFloat16*>(address);
  }
}

template <class Wide>
Wide combine(int op, Wide a, Wide b) {
  switch (op) {
    case ncclProd: return a * b;
    case ncclMax: return std::max(a, b);
    case ncclMin: return std::min(a, b);
    default: return a + b;
  }
}

// An average of floating-point numbers scales before the sum, and one of integers divides after it.
template <class T, class Wide = T>
void reduce_as(Reduction reduction, const Contributions& contributions, char* result) {
  size_t ranks = contributions.size();
  size_t count = contributions[0].size() / sizeof(T);
  bool is_average = reduction.op == ncclAvg;
  Wide factor = is_average && !std::is_integral_v<T> ? Wide(T(1.0 / ranks)) : Wide(reduction.factor);
  T* out = reinterpret_cast<T*>(result);
  for (size_t rank = 0; rank < ranks; ++rank) {
    auto* in = reinterpret_cast<const T*>(contributions[rank].data());
    for (size_t i = 0; i < count; ++i) {
      T scaled = T(Wide(in[i]) * factor);
      out[i] = rank ? T(combine<Wide>(reduction.op, out[i], scaled)) : scaled;
    }
  }
  if (is_average && std::is_integral_v<T>) {
    for (size_t i = 0; i < count; ++i) out[i] = T(Wide(out[i]) / Wide(ranks));
  }
}

inline void reduce(Reduction reduction, ncclDataType_t type, const Contributions& contributions, char* result) {
  switch (type) {
    case ncclInt8: return reduce_as<int8_t>(reduction, contributions, result);
    case ncclUint8: return reduce_as<uint8_t>(reduction, contributions, result);
    case ncclInt32: return reduce_as<int32_t>(reduction, contributions, result);
    case ncclUint32: return reduce_as<uint32_t>(reduction, contributions, result);
    case ncclInt64: return reduce_as<int64_t>(reduction, contributions, result);
    case ncclUint64: return reduce_as<uint64_t>(reduction, contributions, result);
    case ncclFloat16: return reduce_as<_Float16, float>(reduction, contributions, result);
    case ncclBfloat16: return reduce_as<BFloat16, float>(reduction, contributions, result);
    case ncclFloat32: return reduce_as<float>(reduction, contributions, result);
    default: return reduce_as<double>(reduction, contributions, result);
  }
}

}  // namespace standin
