"""Converts between registers and numbers. A register is an array with a 64-bit pattern for each thread."""

import re

import numpy as np

Bits = np.uint64
TYPE = re.compile(r"[bsuf](8|16|32|64)(x2)?$|pred$")
"""Matches a PTX type: untyped, signed, unsigned or floating-point, with a width and possibly packed in pairs."""


def count_bits(kind: str) -> int:
    """Return the width of the PTX type `kind`."""
    if kind == "pred":
        return 1
    width, is_pair = TYPE.match(kind).groups()
    return int(width) * (2 if is_pair else 1)


def truncate(register: np.ndarray, bits: int) -> np.ndarray:
    """Return the lowest `bits` of `register`."""
    return register & Bits(2**bits - 1)


def decode(register: np.ndarray, kind: str) -> np.ndarray:
    """Return the numbers of type `kind` in `register`. Integers are extended to 64 bits."""
    bits = count_bits(kind)
    if kind.startswith("f"):
        return register.astype(f"u{bits // 8}").view(f"f{bits // 8}")
    if kind.startswith("s"):
        return register.astype(f"i{bits // 8}").astype(np.int64)
    return truncate(register, bits)


def encode(numbers: np.ndarray, kind: str) -> np.ndarray:
    """Return a register with `numbers` rounded to type `kind`. As on a GPU, a NaN has all bits set but the sign."""
    if not kind.startswith("f"):
        return decode(numbers.astype(Bits), kind).astype(Bits)
    bits = count_bits(kind)
    register = numbers.astype(f"f{bits // 8}").view(f"u{bits // 8}").astype(Bits)
    return np.where(np.isnan(numbers), Bits(2 ** (bits - 1) - 1), register)
