"""Records calls to the C kernels, so that replay.c can repeat them on another build of the kernels.

Each record includes all memory that the call can access.
"""

import ctypes
import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from ptcollect.kernels import cpu, library
from ptcollect.kernels.row import Row


@dataclass(frozen=True)
class Call:
    """A recorded call of a C kernel, with the result that the installed library produced."""

    name: str
    request: bytes
    result: bytes
    floats: list[tuple[slice, torch.dtype]]
    """The parts of `result` that hold floating-point tensors."""


class _Recorder:
    """A proxy for the C kernel library that records each call."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.library, self.describe_row = library._load_library(), cpu._describe_row
        self.tensors: dict[int, Tensor] = {}  # by the address of their storage, which they keep from being reused
        self.tables: dict[int, Any] = {}

    def note_tensor(self, tensor: Tensor) -> int:
        self.tensors.setdefault(tensor.untyped_storage().data_ptr(), tensor)
        return torch._C.TensorBase.data_ptr(tensor)

    def note_row(self, row: Row | None) -> tuple[int | None, ...]:
        if row is not None:
            tables = row.segments.addresses, row.segments.bounds, *(row.segments.channels_last or ())
            self.tables |= {table.buffer_info()[0]: table for table in tables}
        return self.describe_row(row)

    def __getattr__(self, name: str) -> Callable[..., int]:
        return partial(self.record_call, name)

    def record_call(self, name: str, reference: Any, begin: ctypes.c_int64, end: ctypes.c_int64) -> int:
        job = reference._obj
        sizes = {address: tensor.untyped_storage().nbytes() for address, tensor in self.tensors.items()}
        sizes |= {address: 8 * len(table) for address, table in self.tables.items()}
        sizes[ctypes.addressof(job)] = ctypes.sizeof(job)

        # Any word of the job or of a table that is an address in a known buffer is a pointer.
        positions, pointers, size = {ctypes.addressof(job): 0}, {}, _round_up(ctypes.sizeof(job))
        for owner in (pending := list(positions)):
            for index, (word,) in enumerate(struct.iter_unpack("q", ctypes.string_at(owner, sizes[owner]))):
                if (base := next((each for each in sizes if 0 <= word - each < sizes[each]), None)) is None:
                    continue
                if base not in positions:
                    positions[base], size = size, size + _round_up(sizes[base])
                    pending += [base] if base in self.tables else []
                pointers[positions[owner] + 8 * index] = positions[base] + word - base

        def copy_memory() -> bytearray:
            memory = bytearray(size)
            for base, position in positions.items():
                memory[position : position + sizes[base]] = ctypes.string_at(base, sizes[base])
            for position, target in pointers.items():
                struct.pack_into("q", memory, position, target)
            return memory

        header = struct.pack(f"40s{3 + len(pointers)}q", name.encode(), end.value, len(pointers), size, *pointers)
        request = header + copy_memory()
        status = getattr(self.library, name)(reference, begin, end)
        floats = [
            (slice(8 + position, 8 + position + sizes[base]), self.tensors[base].dtype)
            for base, position in positions.items()
            if base in self.tensors and self.tensors[base].is_floating_point()
        ]
        self.calls.append(Call(name, request, struct.pack("q", status) + copy_memory(), floats))
        return status


def _round_up(size: int) -> int:
    return size + 64 - size % 64


def record_calls(function: Callable[[], object]) -> list[Call]:
    """Run `function` on the installed C kernels, with one thread, and return the kernel calls that it made."""
    assert library.is_available(), library.describe_kernels()
    recorder = _Recorder()
    with (
        mock.patch.object(Tensor, "data_ptr", lambda tensor: recorder.note_tensor(tensor)),  # noqa: PLW0108  # binds
        mock.patch.object(cpu, "_describe_row", recorder.note_row),
        mock.patch.object(library, "_load_library", return_value=recorder),
        mock.patch.object(torch, "get_num_threads", return_value=1),
    ):
        function()
    return recorder.calls
