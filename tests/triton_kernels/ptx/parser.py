"""Parses the PTX of one kernel."""

import functools
import re
from typing import NamedTuple

from tests.triton_kernels.ptx.values import TYPE

# Ignoring one of these would give plausible but wrong results.
_UNSUPPORTED_MODIFIERS = {"ftz", "sat", "full", "rz", "rm", "rp", "cc", "NaN", "bf16", "bf16x2"}


class Instruction(NamedTuple):
    """One statement, such as ``@%p1 ld.global.v2.b32 {%r1, %r2}, [%rd1+8]``."""

    guard: str | None
    name: str
    modifiers: list[str]
    types: list[str]
    """The modifiers that are types. A conversion has the result's and then the operand's."""
    operands: list[str]


class Program(NamedTuple):
    """A kernel's parameter names, its instructions, and the index of the instruction at each label."""

    parameters: list[str]
    instructions: list[Instruction]
    labels: dict[str, int]


@functools.cache
def parse_program(ptx: str) -> Program:
    """Parse the only kernel in `ptx`."""
    text = re.sub(r"//.*|\.loc\s.*", "", ptx)
    text = text.replace("sqrt.approx.ftz", "sqrt.approx")  # the kernels take no roots of subnormals
    signature, body = re.search(r"\.entry \w+\((.*?)\).*?\{(.*)\$L__func_end0", text, re.DOTALL).groups()
    program = Program(re.findall(r"\w+_param_\d+", signature), [], {})
    for part in re.sub(r"(\$\w+):", r"\1:;", body).split(";"):
        statement = part.lstrip("{} \t\n").strip()
        if statement.endswith(":"):
            program.labels[statement[:-1]] = len(program.instructions)
        elif statement and not statement.startswith("."):
            program.instructions.append(_parse_instruction(statement))
    return program


def _parse_instruction(statement: str) -> Instruction:
    guard, opcode, rest = re.match(r"(?:@(\S+)\s+)?(\S+)\s*(.*)", statement, re.DOTALL).groups()
    name, *modifiers = opcode.split(".")
    if _UNSUPPORTED_MODIFIERS.intersection(modifiers):
        raise NotImplementedError(f"the PTX instruction {opcode}")
    operands = re.findall(r"\{.*?\}|\[.*?\]|[^,]+", re.sub(r"\s", "", rest))
    return Instruction(guard, name, modifiers, list(filter(TYPE.match, modifiers)), operands)


def split_vector(operand: str) -> list[str]:
    """Return the registers of an operand such as ``{%r1,%r2}`` or ``%r1``."""
    return operand.strip("{}").split(",")


def parse_literal(operand: str) -> int:
    """Return the bit pattern of an integer, or of a float such as ``0f3F800000``."""
    digits = "0x" + operand[2:] if operand.startswith("0f") else operand.rstrip("U")
    return int(digits, 0) % 2**64
