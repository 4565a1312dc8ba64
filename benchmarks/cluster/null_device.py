"""Compile and register the mock device of `null_device.cpp`, which has no memory and only counts kernel launches."""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import os
import shlex
import shutil
import subprocess
import types
from pathlib import Path

import torch

DEVICE = "null"
SOURCE = Path(__file__).with_suffix(".cpp")
RECORDING_SOURCE = SOURCE.with_name("recording_device.cpp")


def find_compiler() -> list[str] | None:
    """Return the command of the C++ compiler, or None if it is not installed."""
    command = shlex.split(os.environ.get("CXX") or "c++")
    return command if shutil.which(command[0]) else None


def compile_device(folder: Path, *, records: bool = False) -> Path:
    """Compile the mock GPU into a shared library in `folder`, and return the library's path.

    An existing build is reused if the C++ source and the torch version are unchanged. With `records`, the device also
    writes a trace of its operations (see `recording_device.cpp`).
    """
    source = RECORDING_SOURCE if records else SOURCE
    contents = b"".join(path.read_bytes() for path in dict.fromkeys([SOURCE, source]))
    digest = hashlib.sha256(contents + torch.__version__.encode()).hexdigest()[:16]
    library = folder / f"null_device_{digest}.so"
    if library.exists():
        return library
    if (compiler := find_compiler()) is None:
        raise FileNotFoundError("the null device needs a C++ compiler; install one, or name it in CXX")
    folder.mkdir(parents=True, exist_ok=True)
    torch_home, unfinished = Path(torch.__file__).parent, library.with_suffix(f".{os.getpid()}")
    flags = ["-std=c++20", "-O1", "-shared", "-fPIC", "-isystem", torch_home / "include"]
    libraries = ["-L", torch_home / "lib", "-lc10", "-ltorch_cpu"]
    subprocess.run([*compiler, *flags, source, *libraries, "-o", unfinished], check=True)
    return unfinished.replace(library)


def register_device(library: Path) -> dict[str, ctypes.c_longlong]:
    """Permanently register the mock GPU in `library` as torch's accelerator, and return its counters by name."""
    torch.utils.rename_privateuse1_backend(DEVICE)
    kernels = ctypes.CDLL(str(library))
    module = types.ModuleType(DEVICE)
    vars(module).update(
        Stream=lambda device=None, priority=0: torch.Stream(DEVICE),
        Event=lambda **_: torch.Event(DEVICE),
        stream=lambda stream: stream or contextlib.nullcontext(),
        current_stream=lambda device=None: torch.accelerator.current_stream(),
        is_available=lambda: True,
        is_initialized=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        set_device=lambda device: None,
        manual_seed_all=lambda seed: None,
        _is_in_bad_fork=lambda: False,
    )
    torch._register_device_module(DEVICE, module)
    return {name: ctypes.c_longlong.in_dll(kernels, name) for name in ("launches", "host_reads", "shape_nanoseconds")}
