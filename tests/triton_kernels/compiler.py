"""Helpers that compile Triton kernel launches for a target GPU without that GPU, and inspect the binaries."""

import contextlib
import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest import mock

import triton
from triton.backends.compiler import GPUTarget
from triton.backends.nvidia.compiler import get_ptxas
from triton.compiler import CompiledKernel

from ptcollect.kernels import triton_hop

TARGETS = {f"sm_{arch}": ("cuda", arch, 32) for arch in (80, 89, 90, 120)} | {"gfx942": ("hip", "gfx942", 64)}


@contextlib.contextmanager
def compile_launches(target: str) -> Iterator[list[CompiledKernel]]:
    """Make Triton kernel launches inside the block compile for the GPU `target` instead of running.

    Yield a list that collects the distinct compiled kernels. Triton specializes on the arguments as in a real launch.
    """
    binaries: list[CompiledKernel] = []

    def compile_launch(kernel: triton.JITFunction, *args: Any, **options: Any) -> None:
        binary = triton.JITFunction.run(kernel, *args, **options | {"warmup": True})
        if not any(binary is each for each in binaries):
            binaries.append(binary)

    driver = SimpleNamespace(
        get_current_device=lambda: target,  # the key of the JIT's cache
        get_current_stream=lambda _: 0,
        get_current_target=lambda: GPUTarget(*TARGETS[target]),
    )
    with contextlib.ExitStack() as patches:
        patches.enter_context(mock.patch.object(type(triton.runtime.driver), "active", driver))
        patches.enter_context(mock.patch("torch.version.hip", "7" if TARGETS[target][0] == "hip" else None))
        for kernel in (triton_hop.run_hop, triton_hop.pack_nibbles, triton_hop.sum_packets):
            patches.enter_context(mock.patch.object(kernel, "run", partial(compile_launch, kernel)))
        yield binaries


def count_accesses(binary: CompiledKernel, operation: str) -> Counter[int]:
    """Count the global loads ("ld") or stores ("st") of the PTX by their size in bytes."""
    found = re.findall(rf"\b{operation}\.global\S*?(?:\.v(\d))?\.[bfsu](\d+)\s", binary.asm["ptx"])
    return Counter(int(lanes or 1) * int(bits) // 8 for lanes, bits in found)


def count_divisions(binary: CompiledKernel) -> int:
    """Count the division instructions of the PTX."""
    return len(re.findall(r"\b(?:div|rem)\.", binary.asm["ptx"]))


def measure_registers(binary: CompiledKernel) -> tuple[int, int]:
    """Return a compiled kernel's registers per thread and its spilled bytes, as reported by Triton's bundled ptxas."""
    ptx = binary.asm["ptx"]
    architecture = re.findall(r"\.target (\w+)", ptx)[0]
    ptxas = get_ptxas(binary.metadata.target.arch).path
    with TemporaryDirectory() as folder:
        Path(folder, "kernel.ptx").write_text(ptx)
        command = [ptxas, "-v", "--fmad=false", f"--gpu-name={architecture}", "kernel.ptx"]
        report = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stderr
    return int(re.findall(r"Used (\d+) registers", report)[0]), max(map(int, re.findall(r"(\d+) bytes spill", report)))
