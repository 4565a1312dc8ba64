"""The arithmetic of the Triton kernels, which must round as the CPU does, and their 16-bit floats."""

import torch
import triton
import triton.language as tl

from ptcollect.kernels.hop import Kind

# A kernel needs its constants as `tl.constexpr`: in older Tritons, a plain number cannot precede one in an operation.
INT8, INT4, BF16, FP16 = (tl.constexpr(int(kind)) for kind in (Kind.INT8, Kind.INT4, Kind.BF16, Kind.FP16))
SQRT8, SQRT5, SQRT4 = (tl.constexpr(int(kind)) for kind in (Kind.SQRT8, Kind.SQRT5, Kind.SQRT4))
SIGN_BIT = tl.constexpr(-(1 << 31))


@triton.jit
def _magnitude(x: tl.tensor) -> tl.tensor:
    """Return an int32 key that sorts like ``|x|``, with NaN last."""
    return x.to(tl.int32, bitcast=True) & 0x7FFFFFFF


_RELEASE = tuple(map(int, triton.__version__.split(".")[:2]))
_NEEDS_PTX = _RELEASE < (3, 7) and torch.version.hip is None and isinstance(_magnitude, triton.JITFunction)
# On NVIDIA, `tl.div_rn` flushes subnormals before Triton 3.6. AMD and the interpreter keep them, and have no PTX.
DIVIDES_IN_PTX = tl.constexpr(_NEEDS_PTX and _RELEASE < (3, 6))
# For Blackwell, Triton 3.5 and 3.6 pack products and sums in pairs, which ptxas fuses in spite of --fmad=false.
MULTIPLIES_IN_PTX = tl.constexpr(_NEEDS_PTX and _RELEASE >= (3, 5))


@triton.jit
def _divide(x: tl.tensor, y: tl.tensor) -> tl.tensor:
    """Return the correctly rounded quotient. The operator ``/`` is approximate."""
    if DIVIDES_IN_PTX:
        quotient = tl.inline_asm_elementwise("div.rn.f32 $0, $1, $2;", "=r,r,r", [x, y], tl.float32, True, 1)
    else:
        quotient = tl.div_rn(x, y)
    return quotient


@triton.jit
def _multiply(x: tl.tensor, y: tl.tensor) -> tl.tensor:
    """Return the rounded product, which no compiler may fuse with a following sum."""
    if MULTIPLIES_IN_PTX:
        product = tl.inline_asm_elementwise("mul.rn.f32 $0, $1, $2;", "=r,r,r", [x, y], tl.float32, True, 1)
    else:
        product = x * y
    return product


@triton.jit
def _to_float(bits: tl.tensor) -> tl.tensor:
    return bits.to(tl.float32, bitcast=True)


@triton.jit
def _to_bits(x: tl.tensor) -> tl.tensor:
    return x.to(tl.int32, bitcast=True)


@triton.jit
def _widen(half: tl.tensor, KIND: tl.constexpr) -> tl.tensor:
    if KIND == BF16:
        wide = (half.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    else:
        wide = half.to(tl.float16, bitcast=True).to(tl.float32)
    return wide


@triton.jit
def _narrow(x: tl.tensor, KIND: tl.constexpr, SATURATES: tl.constexpr) -> tl.tensor:
    if KIND == BF16:
        bits = x.to(tl.int32, bitcast=True)
        half, infinity, nan = (bits + 0x7FFF + (bits >> 16 & 1)) >> 16, 0x7F80, 0x7FC0
    else:
        half, infinity, nan = x.to(tl.float16).to(tl.int16, bitcast=True).to(tl.int32), 0x7C00, 0x7E00
    if SATURATES:
        half = tl.where(_magnitude(x) == 0x7F800000, nan, tl.where(half & 0x7FFF == infinity, half - 1, half))
    return tl.where(_magnitude(x) > 0x7F800000, nan, half).to(tl.int16)
