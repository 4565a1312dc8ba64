"""Computes the results of Triton kernels on the emulated GPUs.

Each kernel is compiled and launched as usual, by the JIT or through its binary, but the emulated launch computes
nothing. Triton's interpreter then runs the kernel on the CPU to produce the results. It takes the constants from the
binary, so a launch of the wrong one gives wrong values, as on a GPU.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import triton
import triton.language as tl
from triton.compiler import CompiledKernel
from triton.runtime import interpreter
from triton.runtime.jit import JITFunction

from tests.cuda.standins.library import Node, load_driver

_compile = triton.compiler.compile
_compile_and_launch = JITFunction.run
_bind_grid = CompiledKernel.__getitem__
_patch_language = interpreter._patch_lang
_lock = threading.Lock()  # the interpreter patches triton.language for the whole process
_patch_scopes: list[Any] = []
_patched_modules: set[str] = set()
_nodes: list[Any] = []  # the driver holds only their addresses


class DeviceMemory:
    """Performs the Triton interpreter's loads and stores on emulated device memory, and checks them for races."""

    def __init__(self, host_memory: Any) -> None:
        self.host_memory = host_memory
        self.stream = 0
        self.kernel_name = b""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.host_memory, name)

    def load(self, pointers: np.ndarray, mask: np.ndarray, other: np.ndarray, dtype: Any) -> np.ndarray:
        """Read emulated GPU memory at `pointers` where `mask` is true, and return `other` elsewhere."""
        pointers = self._map_to_host(pointers, mask, np.dtype(dtype).itemsize, writes=False)
        return self.host_memory.load(pointers, mask, other, dtype)

    def store(self, pointers: np.ndarray, values: np.ndarray, mask: np.ndarray) -> None:
        """Write `values` to emulated GPU memory at `pointers` where `mask` is true."""
        self.host_memory.store(self._map_to_host(pointers, mask, values.itemsize, writes=True), values, mask)

    def _map_to_host(self, pointers: np.ndarray, mask: np.ndarray, itemsize: int, *, writes: bool) -> np.ndarray:
        used = pointers[np.broadcast_to(mask, pointers.shape).astype(bool)]
        if not used.size:
            return pointers
        driver = load_driver()
        first, last = int(used.min()), int(used.max()) + itemsize - 1
        if {driver.standin_find_device(first), driver.standin_find_device(last)} != {torch.cuda.current_device()}:
            raise RuntimeError("an illegal memory access was encountered")
        driver.standin_access(self.stream, first, last - first + 1, writes, self.kernel_name)
        return pointers + np.uint64((driver.standin_map_to_host(first) - first) % 2**64)


class SavedLanguage:
    """A snapshot of `triton.language`, for releases whose interpreter cannot undo its patches."""

    def __init__(self) -> None:
        self.attributes = {owner: dict(vars(owner)) for owner in (tl, tl.core, tl.math, tl.tensor, tl.dtype)}

    def restore(self) -> None:
        """Undo all changes since the snapshot."""
        for owner, saved in self.attributes.items():
            for name, value in list(vars(owner).items()):
                if name not in saved:
                    delattr(owner, name)
                elif value is not saved[name]:
                    setattr(owner, name, saved[name])


_memory = DeviceMemory(interpreter._interpreter)


def install() -> None:
    """Patch Triton's launcher and interpreter."""
    JITFunction.run = _run_kernel
    CompiledKernel.__getitem__ = lambda binary, grid: partial(_run_binary, binary, grid)
    triton.compiler.compile = _compile_in_turn
    interpreter._interpreter = _memory
    interpreter._patch_lang = _patch_until_launch_ends
    # The interpreter would work on host copies of the arguments, but the kernels also follow pointers in tables.
    interpreter.GridExecutor._init_args_hst = lambda self, args, options: (args, options)
    interpreter.GridExecutor._restore_args_dev = lambda self, *args: None
    # It computes a check for each 32-bit sum and product, which takes most of its time, and then discards the result.
    builder = interpreter.interpreter_builder
    builder.options = dataclasses.replace(builder.options, sanitize_overflow=False)
    builder.create_inline_asm = _interpret_ptx


def _interpret_ptx(code: str, constraints: str, operands: list[Any], *options: Any) -> Any:
    """Compute the inline division and product that the kernels use on older Triton. The interpreter has no PTX."""
    builder = interpreter.interpreter_builder
    operations = {"div.rn.f32 $0, $1, $2;": builder.create_precise_divf, "mul.rn.f32 $0, $1, $2;": builder.create_fmul}
    if code not in operations:
        raise NotImplementedError(f"the stand-ins cannot compute the inline PTX {code!r}")
    result = operations[code](*operands)
    return SimpleNamespace(get_result=lambda _: result)


def _compile_in_turn(*args: Any, **options: Any) -> Any:
    """Compile a Triton kernel under a file lock, so that one rank compiles it and the other ranks hit the cache."""
    with Path(os.environ["STANDIN_DIR"], f"compiling {os.getppid()}").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return _compile(*args, **options)


def _run_kernel(kernel: JITFunction, *args: Any, grid: Any, warmup: bool, **options: Any) -> Any:
    with _lock:
        with _dry_launches():
            compiled = _compile_and_launch(kernel, *args, grid=grid, warmup=warmup, **options)
        if not warmup:
            _compute_values(kernel, args, grid, options)
        return compiled


def _run_binary(binary: CompiledKernel, grid: Any, *args: Any) -> None:
    kernel = binary.src.fn
    # Triton 3.2 names the constants, and later releases give the position of each as a tuple.
    constants = {
        key if isinstance(key, str) else kernel.arg_names[key[0]]: value for key, value in binary.src.constants.items()
    }
    operands = dict(zip(kernel.arg_names, args, strict=False))
    for name, value in operands.items():
        is_fixed = name in constants or value is None
        if is_fixed and constants.get(name, "an operand") != value:
            raise RuntimeError(f"this binary of {kernel.__name__} was not compiled for {name}={value}")
    operands |= constants
    with _lock:
        with _dry_launches():
            _bind_grid(binary, grid)(*args)
        _compute_values(kernel, tuple([operands[name] for name in kernel.arg_names]), grid, {})


@contextlib.contextmanager
def _dry_launches() -> Iterator[None]:
    load_driver().standin_add_dry_depth(1)
    try:
        yield
    finally:
        load_driver().standin_add_dry_depth(-1)


def _compute_values(kernel: JITFunction, args: tuple[Any, ...], grid: Any, options: dict[str, Any]) -> None:
    if callable(grid) or grid[0] <= float(os.environ.get("STANDIN_TRITON_PROGRAMS", "inf")):
        _interpret_kernel(kernel, args, grid, options)
        if torch.cuda.is_current_stream_capturing():
            _add_to_graph(kernel, args, grid, options)


def _add_to_graph(kernel: JITFunction, args: tuple[Any, ...], grid: Any, options: dict[str, Any]) -> None:
    """Record a launch for the replays. As in a real graph, it keeps the addresses of tensors and not their memory."""
    pointers = tuple(_take_address(each) if isinstance(each, torch.Tensor) else each for each in args)

    def replay() -> None:
        with _lock:
            _interpret_kernel(kernel, pointers, grid, options)

    _nodes.append(Node(replay))
    load_driver().standin_add_node(torch.cuda.current_stream().cuda_stream, _nodes[-1])


def _take_address(tensor: torch.Tensor) -> SimpleNamespace:
    address = tensor.data_ptr()
    return SimpleNamespace(dtype=tensor.dtype, data_ptr=lambda: address)


def _interpret_kernel(kernel: JITFunction, args: tuple[Any, ...], grid: Any, options: dict[str, Any]) -> None:
    _memory.stream = torch.cuda.current_stream().cuda_stream
    _memory.kernel_name = kernel.__name__.encode()
    load_driver().standin_begin(_memory.stream)
    call = JITFunction.__call__
    JITFunction.__call__ = _interpret_call
    try:
        with np.errstate(all="ignore"):
            interpreter.InterpretedFunction(kernel.fn).run(*args, grid=grid, warmup=False, **options)
    finally:
        JITFunction.__call__ = call
        while _patch_scopes:
            _patch_scopes.pop().restore()
        _patched_modules.clear()


def _interpret_call(function: JITFunction, *args: Any, **options: Any) -> Any:
    """Run a `triton.jit` helper function in Triton's interpreter when a kernel calls it."""
    if function.fn.__module__ not in _patched_modules:
        _patch_until_launch_ends(function.fn)
    return interpreter.InterpretedFunction(function.fn).rewrite()(*args, **options)


def _patch_until_launch_ends(function: Callable[..., Any]) -> Any:
    """Patch `triton.language` so that Triton's interpreter can run `function`.

    All patches are undone in reverse order after the kernel launch, because the compiler needs the original module.
    """
    _patched_modules.add(function.__module__)
    if not hasattr(interpreter, "_LangPatchScope"):
        _patch_scopes.append(SavedLanguage())
        return _patch_language(function)
    _patch_scopes.append(_patch_language(function))
    return interpreter._LangPatchScope()
