"""Launches a Triton kernel through its compiled binary.

For each launch, Triton's JIT derives from the arguments which binary to run, and that takes ten times as long as the
launch. No kernel of `triton_hop` is specialized on the value of an argument, so one binary serves all launches with the
same constants and the same absent operands.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Mapping
from typing import Any

import torch

from ptcollect.foundation.torch_internals.accelerator import exchange_cuda_device, restore_cuda_device

MAX_WARPS = 16  # of 64 threads on AMD
MAX_REGISTERS = 65536 // (32 * MAX_WARPS)  # per thread on NVIDIA

Grid = tuple[int, int, int]


class Kernel:
    """The function `name` of `triton_hop` with its compile-time `constants`, on one device.

    The arguments of all its launches must have the same types.
    """

    def __init__(self, name: str, device: torch.device, constants: Mapping[str, int]) -> None:
        self.name = name
        self.constants = constants
        self.device_index = device.index if device.type == "cuda" else -1
        self.binary: Any = None
        """The compiled kernel, once it has been launched."""
        self.trailing_arguments: tuple[Any, ...] = ()
        """The constants that `binary` takes after the other arguments."""
        self.needs_jit = False


def launch(kernel: Kernel, grid: Grid, *arguments: Any) -> None:
    """Launch `kernel` in the current stream of its device. The first launch compiles it."""
    previous_index = exchange_cuda_device(kernel.device_index)
    try:
        if kernel.binary is not None:
            kernel.binary[grid](*arguments, *kernel.trailing_arguments)
        elif kernel.needs_jit or not _try_first_launch(kernel, grid, arguments):
            _load_function(kernel.name)[grid](*arguments, **_list_options(kernel))
            kernel.needs_jit = True
    finally:
        restore_cuda_device(previous_index)


def _try_first_launch(kernel: Kernel, grid: Grid, arguments: tuple[Any, ...]) -> bool:
    """Compile `kernel`, and launch its binary as all later launches will. Return False if nothing was launched."""
    function = _load_function(kernel.name)
    try:
        binary = function.warmup(*arguments, grid=grid, **_list_options(kernel))
        # The signature of Triton 3.2 ends before the constants. That of later releases includes them.
        names = function.arg_names[len(arguments) : len(binary.src.signature)]
        trailing_arguments = tuple([kernel.constants[name] for name in names])
        binary[grid](*arguments, *trailing_arguments)
    except (AttributeError, TypeError):  # Triton's interpreter has no binary, and a release may change its interface
        return False
    kernel.trailing_arguments = trailing_arguments
    kernel.binary = binary  # last, because another thread may launch it at once
    return True


def _list_options(kernel: Kernel) -> dict[str, Any]:
    options: dict[str, Any] = {**kernel.constants, "enable_fp_fusion": False}
    if torch.version.hip is None:  # without a limit, ptxas may spill registers to fit more programs
        options["maxnreg"] = MAX_REGISTERS
    return options


@functools.cache
def _load_function(name: str) -> Any:
    return getattr(importlib.import_module("ptcollect.kernels.triton_hop"), name)
