"""Runs one block of threads: its registers, control flow, loads and stores."""

import numpy as np

from tests.triton_kernels.ptx.arithmetic import WARP, compute_halves, compute_result
from tests.triton_kernels.ptx.memory import GlobalMemory, check_alignment
from tests.triton_kernels.ptx.parser import Instruction, Program, parse_literal, split_vector
from tests.triton_kernels.ptx.values import Bits, count_bits, encode, truncate

_UNSET_REGISTER = 0xDEADBEEF
_UNSET_BYTE = 0xCD


class Block:
    """The state of the block at `position` in the grid. `arguments` has the bit pattern of each kernel parameter."""

    def __init__(
        self,
        position: tuple[int, int],
        threads: int,
        shared_bytes: int,
        memory: GlobalMemory,
        arguments: dict[str, int],
    ) -> None:
        self._memory, self._arguments = memory, arguments
        self._shared = np.full(shared_bytes, _UNSET_BYTE, np.uint8)
        self._thread = np.arange(threads)
        self._active = np.ones(threads, bool)
        self._registers = {
            "%ctaid.x": self._fill(position[0]),
            "%ctaid.y": self._fill(position[1]),
            "%tid.x": self._thread.astype(Bits),
            "%laneid": (self._thread % WARP).astype(Bits),
            "global_smem": self._fill(0),
        }

    def run(self, program: Program) -> None:
        """Run all threads to their end. Those that are furthest behind go first, so that branches reconverge."""
        counters, end = np.zeros_like(self._thread), len(program.instructions)
        while (counter := counters.min()) < end:
            instruction = program.instructions[counter]
            self._active = counters == counter
            counters += self._active
            if instruction.guard:
                self._active &= truncate(self._read(instruction.guard), 1) == 1
            if instruction.name == "bra":
                counters[self._active] = program.labels[instruction.operands[0]]
            elif instruction.name == "ret":
                counters[self._active] = end
            elif instruction.name in ("bar", "barrier"):
                assert self._active.all(), "a barrier in divergent code"
            elif self._active.any():
                self._execute(instruction)

    def _execute(self, instruction: Instruction) -> None:
        if instruction.name == "ld":
            self._load(instruction)
        elif instruction.name == "st":
            self._store(instruction)
        elif instruction.name in ("ldmatrix", "stmatrix"):
            self._copy_matrices(instruction)
        elif instruction.name == "mov":
            self._move(instruction)
        else:
            self._compute(instruction)

    # Registers.

    def _fill(self, pattern: int) -> np.ndarray:
        return np.full(len(self._thread), pattern, Bits)

    def _read(self, operand: str) -> np.ndarray:
        if operand not in self._registers:
            if operand.startswith("!"):
                return self._read(operand[1:]) ^ Bits(1)
            is_literal = operand[0] in "-0123456789"
            self._registers[operand] = self._fill(parse_literal(operand) if is_literal else _UNSET_REGISTER)
        return self._registers[operand]

    def _write(self, name: str, register: np.ndarray) -> None:
        if "|" in name:
            raise NotImplementedError(f"a PTX instruction with the two results {name}")
        self._registers[name] = np.where(self._active, register, self._read(name))

    def _move(self, instruction: Instruction) -> None:
        """Copy a register, pack several into one, or unpack one into several."""
        targets, sources = map(split_vector, instruction.operands)
        bits = count_bits(instruction.types[0])
        width = bits // len(sources)
        packed = sum(truncate(self._read(name), width) << Bits(i * width) for i, name in enumerate(sources))
        width = bits // len(targets)
        for i, name in enumerate(targets):
            self._write(name, truncate(packed >> Bits(i * width), width))

    def _compute(self, instruction: Instruction) -> None:
        target, *sources = instruction.operands
        registers, kind = list(map(self._read, sources)), instruction.types[0]
        assert instruction.name not in ("shfl", "redux") or self._active.all(), "a warp operation in divergent code"
        if not kind.endswith("x2"):
            self._write(target, compute_result(instruction, registers))
            return
        low, high = compute_halves(instruction, registers)
        if instruction.name == "setp":
            for name, predicate in zip(target.split("|"), (low, high), strict=True):
                self._write(name, predicate)
        else:
            width = count_bits(kind) // 2
            self._write(target, high << Bits(width) | truncate(low, width))

    # Memory.

    def _compute_addresses(self, operand: str) -> np.ndarray:
        return sum(map(self._read, operand.strip("[]").split("+"))).astype(np.int64)

    def _locate(self, instruction: Instruction, operand: str, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the memory of an access to `count` elements, and its indices by element, active thread and byte."""
        size = count_bits(instruction.types[0]) // 8
        addresses = self._compute_addresses(operand)[self._active]
        check_alignment(addresses, count * size)
        if any(modifier.startswith("shared") for modifier in instruction.modifiers):
            memory, starts = self._shared, addresses % 2**32
        else:
            memory, starts = self._memory.bytes, self._memory.locate(addresses, count * size)
        return memory, starts[:, None] + np.arange(count * size).reshape(count, 1, size)

    def _load(self, instruction: Instruction) -> None:
        targets, source = split_vector(instruction.operands[0]), instruction.operands[1]
        kind = instruction.types[0].replace("f", "b")  # a load keeps the bits of a NaN
        if instruction.modifiers[0].startswith("param"):
            self._write(targets[0], encode(self._fill(self._arguments[source.strip("[]")]), kind))
            return
        memory, indices = self._locate(instruction, source, len(targets))
        for name, index in zip(targets, indices, strict=True):
            register = self._fill(0)
            register[self._active] = memory[index].view(f"u{index.shape[1]}")[:, 0]
            self._write(name, encode(register, kind))

    def _store(self, instruction: Instruction) -> None:
        target, sources = instruction.operands[0], split_vector(instruction.operands[1])
        memory, indices = self._locate(instruction, target, len(sources))
        for name, index in zip(sources, indices, strict=True):
            memory[index] = self._read(name)[self._active].astype(f"u{index.shape[1]}")[:, None].view(np.uint8)

    def _copy_matrices(self, instruction: Instruction) -> None:
        """Load or store 8 x 8 matrices of 16-bit elements in shared memory.

        Eight lanes give the addresses of a matrix's rows, and each lane holds two adjacent elements.
        """
        if "m8n8" not in instruction.modifiers:
            raise NotImplementedError(f"the PTX instruction {instruction.name} with {instruction.modifiers}")
        is_load = instruction.name == "ldmatrix"
        vector, address = instruction.operands if is_load else reversed(instruction.operands)
        elements, row_starts = self._shared.view(np.uint16), self._compute_addresses(address) % 2**32 // 2
        lane = self._thread % WARP
        cells = [(lane // 4, lane % 4 * 2 + half) for half in (0, 1)]
        if "trans" in instruction.modifiers:
            cells = [(column, row) for row, column in cells]
        for matrix, name in enumerate(split_vector(vector)):
            low, high = (row_starts[self._thread - lane + 8 * matrix + row] + column for row, column in cells)
            if is_load:
                self._write(name, elements[low].astype(Bits) | elements[high].astype(Bits) << Bits(16))
            else:
                elements[low], elements[high] = self._read(name), self._read(name) >> Bits(16)
