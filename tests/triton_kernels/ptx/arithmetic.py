"""The PTX instructions that compute a register from other registers."""

import numpy as np

from tests.triton_kernels.ptx.parser import Instruction
from tests.triton_kernels.ptx.values import Bits, count_bits, decode, encode, truncate

WARP = 32

_COMPARISONS = {
    "eq": np.equal,
    "ne": np.not_equal,
    "lt": np.less,
    "le": np.less_equal,
    "gt": np.greater,
    "ge": np.greater_equal,
}
_ELEMENTWISE = {
    "abs": np.abs,
    "add": np.add,
    "and": np.bitwise_and,
    "max": np.fmax,
    "min": np.fmin,
    "mul": np.multiply,
    "neg": np.negative,
    "not": np.invert,
    "or": np.bitwise_or,
    "sub": np.subtract,
    "xor": np.bitwise_xor,
}


def compute_result(instruction: Instruction, registers: list[np.ndarray]) -> np.ndarray:
    """Return the register that `instruction` computes from its source `registers`."""
    name, kind = instruction.name, instruction.types[0]
    if name == "selp":
        chosen, other, predicate = registers
        return np.where(truncate(predicate, 1), chosen, other)
    numbers = [decode(register, instruction.types[-1]) for register in registers]
    if name == "setp":
        return _compare(instruction, *numbers).astype(Bits)
    if name in ("mul", "mad") and not kind.startswith("f"):
        return _multiply_integers(instruction, *numbers[:2], *registers[2:])
    if name in _ELEMENTWISE:
        result = _ELEMENTWISE[name](*numbers)
        return encode(np.maximum(result, 0) if "relu" in instruction.modifiers else result, kind)
    if name not in _OPERATIONS:
        raise NotImplementedError(f"the PTX instruction {'.'.join([name, *instruction.modifiers])}")
    return encode(_OPERATIONS[name](instruction, *numbers), kind)


def compute_halves(instruction: Instruction, registers: list[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Return the low and the high result of an instruction on packed pairs, such as ``add.f16x2``."""
    kind = instruction.types[0].removesuffix("x2")
    single = instruction._replace(types=[kind, *instruction.types[1:]])
    if instruction.name == "cvt":
        high, low = registers
        return compute_result(single, [low]), compute_result(single, [high])
    shifted = [register >> Bits(count_bits(kind)) for register in registers]
    return compute_result(single, registers), compute_result(single, shifted)


def _compare(instruction, a, b):
    condition = instruction.modifiers[0]
    if not instruction.types[0].startswith("f"):
        return _COMPARISONS[condition](a, b)
    holds_for_nan = condition.endswith("u")  # "unordered"
    return np.where(np.isnan(a) | np.isnan(b), holds_for_nan, _COMPARISONS[condition[:2]](a, b))


def _multiply_integers(instruction, a, b, addend=0):
    kind = instruction.types[0]
    bits, product = count_bits(kind), a * b
    if "hi" in instruction.modifiers:
        product = (a.astype(object) * b.astype(object) >> bits) % 2**64
    if "wide" in instruction.modifiers:
        kind = f"{kind[0]}{2 * bits}"
    return encode(product.astype(Bits) + addend, kind)


def _divide(instruction, a, b):
    if "approx" in instruction.modifiers:
        raise NotImplementedError("the PTX instruction div.approx")
    return a / b if instruction.types[0].startswith("f") else (a - np.fmod(a, b)) // b  # integers round toward zero


def _take_root(instruction, a):
    """An approximate root is off by up to two units in the last place, on which no result may depend."""
    root = np.sqrt(a)
    if "approx" not in instruction.modifiers:
        return root
    error = (a.view(np.int32) + np.arange(len(a), dtype=np.int32)) % 5 - 2
    return np.where(np.isfinite(a) & (a > 0), (root.view(np.int32) + error).view(np.float32), root)


def _convert(instruction, a):
    target, source, rounding = instruction.types[0], instruction.types[-1], instruction.modifiers[0]
    if not source.startswith("f") or (target.startswith("f") and not rounding.endswith("i")):
        return a  # `encode` rounds to nearest
    if rounding != "rzi":
        raise NotImplementedError(f"the PTX instruction cvt.{rounding}")
    if target.startswith("f"):
        return np.trunc(a)
    bits = count_bits(target)
    lowest = -(2 ** (bits - 1)) if target.startswith("s") else 0
    return np.nan_to_num(a.astype(np.float64)).clip(lowest, lowest + 2**bits - 1).astype(np.int64)


def _shift(instruction, a, count):
    count = np.minimum(truncate(count.astype(Bits), 32), count_bits(instruction.types[0])).astype(a.dtype)
    return a << count if instruction.name == "shl" else a >> count


def _shift_funnel(instruction, low, high, count):
    both = high << Bits(32) | low
    count = truncate(count, 5) if "wrap" in instruction.modifiers else np.minimum(count, 32)
    return both << count >> Bits(32) if "l" in instruction.modifiers else both >> count


def _extract_field(_, a, start, length):
    unused = 64 - (length & 255)
    return a >> (start & 255) << unused >> unused  # extends the sign of a signed type


def _insert_field(_, field, base, start, length):
    mask = ((Bits(1) << length) - Bits(1)) << start
    return (base & ~mask) | (field << start & mask)


def _permute_bytes(instruction, low, high, selectors):
    if instruction.modifiers != ["b32"]:
        raise NotImplementedError("the PTX instruction prmt with a mode")
    both, result = high << Bits(32) | low, np.zeros_like(low)
    for position in range(4):
        selector = selectors >> 4 * position
        byte = both >> 8 * (selector & 7) & 255
        sign = (byte >> 7) * 255
        result |= np.where(selector & 8, sign, byte) << 8 * position
    return result


def _shuffle(instruction, a, argument, clamp, members):
    assert (clamp == WARP - 1).all(), "a shuffle within part of a warp"
    _assert_whole_warp(members)
    thread = np.arange(len(a))
    lane, argument = thread % WARP, argument.astype(int)
    source = {"bfly": lane ^ argument, "idx": argument}[instruction.modifiers[1]]
    return a[thread - lane + source % WARP]


def _reduce_warp(instruction, a, members):
    _assert_whole_warp(members)
    return _ELEMENTWISE[instruction.modifiers[1]].reduce(a.reshape(-1, WARP), axis=1).repeat(WARP)


def _assert_whole_warp(members):
    assert (members.astype(np.uint32) == 2**WARP - 1).all(), "an operation among part of a warp"


_OPERATIONS = {
    "bfe": _extract_field,
    "bfi": _insert_field,
    "cvt": _convert,
    "cvta": _convert,
    "div": _divide,
    "popc": lambda _, a: np.bitwise_count(a),
    "prmt": _permute_bytes,
    "redux": _reduce_warp,
    "rem": lambda _, a, b: np.fmod(a, b),
    "shf": _shift_funnel,
    "shfl": _shuffle,
    "shl": _shift,
    "shr": _shift,
    "sqrt": _take_root,
}
