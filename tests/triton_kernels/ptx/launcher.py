"""Makes ptcollect's Triton launches compile for a GPU, and then execute their PTX on CPU tensors."""

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from typing import Any
from unittest import mock

import numpy as np
import torch
from triton.compiler import CompiledKernel

from ptcollect.kernels import gpu
from tests.triton_kernels.compiler import compile_launches
from tests.triton_kernels.ptx.arithmetic import WARP
from tests.triton_kernels.ptx.block import Block
from tests.triton_kernels.ptx.memory import GlobalMemory
from tests.triton_kernels.ptx.parser import parse_program

_MAX_SCRATCH_POINTERS = 2  # which Triton appends to a kernel's parameters


@contextlib.contextmanager
def execute_launches(target: str) -> Iterator[list[CompiledKernel]]:
    """Execute the launches inside the block as compiled for `target`. Yield a list that collects their binaries.

    A kernel may access its tensor arguments and the elements of its hop's rows. These bounds come from the rows, and
    not from the address tables, because the table for a row in one tensor covers all memory.
    """
    compile_launch, launch_hop = gpu.launch, gpu.run_hop
    executed: list[CompiledKernel] = []
    pieces: list[torch.Tensor] = []

    def run_hop(form, hop, packet):
        rows = hop.x, hop.carried, hop.residual, hop.out
        pieces[:] = [piece for row in rows if row is not None for piece in row.split()]
        try:
            launch_hop(form, hop, packet)
        finally:
            pieces.clear()

    def launch(kernel, grid, *arguments):
        with compile_launches(target) as binaries:
            compile_launch(kernel, grid, *arguments)
        tensors = [argument for argument in arguments if isinstance(argument, torch.Tensor)]
        _execute_grid(binaries[0], grid, arguments, GlobalMemory([*pieces, *tensors]))
        executed.append(binaries[0])

    with mock.patch.object(gpu, "run_hop", run_hop), mock.patch.object(gpu, "launch", launch):
        yield executed


def _execute_grid(binary: CompiledKernel, grid: Sequence[int], arguments: Sequence[Any], memory: GlobalMemory) -> None:
    program = parse_program(binary.asm["ptx"])
    patterns = [_encode_argument(argument) for argument in arguments if argument is not None]
    assert 0 <= len(program.parameters) - len(patterns) <= _MAX_SCRATCH_POINTERS
    named = dict(zip(program.parameters, patterns, strict=False))
    width, height, _ = grid
    with np.errstate(all="ignore"):
        for position in itertools.product(range(width), range(height)):
            Block(position, WARP * binary.metadata.num_warps, binary.metadata.shared, memory, named).run(program)


def _encode_argument(argument: torch.Tensor | float) -> int:
    if isinstance(argument, float):
        return int(np.float32(argument).view(np.uint32))
    return argument % 2**64 if isinstance(argument, int) else argument.data_ptr()
