"""The journal: a trace of a rank's GPU and NCCL operations in program order, written by the mock recording device.

The kinds of entries, with their details:

    step, backward_returned, optimizer    marks of the training loop
    compute     multiplications and additions per token
    kernel      name, bytes read and written
    allocate    address, bytes
    free        address
    record      stream, event
    wait        stream, event
    sync        stream, for which the host waits
    sync_event  event, for which the host waits
    collective  pattern, bytes, ranks, ranks in this node, communicator, work
    wait_work   work, for which the current stream waits
    control     a blocking round over gloo
"""

from __future__ import annotations

import ctypes
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.cluster.null_device import register_device

_device: ctypes.CDLL


class Entry(NamedTuple):
    nanoseconds: int
    """CPU time of the host's thread, without that of the recorders."""
    stream: int
    kind: str
    details: tuple[Any, ...]

    @property
    def is_triton(self) -> bool:
        return self.kind == "kernel" and self.details[0].startswith("triton::")


def open_journal(library: Path) -> None:
    """Register the mock GPU in `library`, which traces its operations, as torch's accelerator. This is permanent."""
    global _device  # noqa: PLW0603  (a process has one accelerator)
    register_device(library)
    _device = ctypes.CDLL(str(library))
    _device.read_journal.restype = ctypes.c_char_p


def add_entry(kind: str, *details: object) -> None:
    _device.add_note(" ".join(map(str, (kind, *details))).encode())


@contextmanager
def pause_clock() -> Iterator[None]:
    """Exclude the CPU time of the ``with`` block from the timestamps of later trace entries. Pauses may be nested."""
    excluded = ctypes.c_longlong.in_dll(_device, "shape_nanoseconds")
    clock = time.thread_time_ns() - excluded.value
    try:
        yield
    finally:
        excluded.value = time.thread_time_ns() - clock


def read_journal() -> list[Entry]:
    entries = []
    for line in _device.read_journal().decode().splitlines():
        nanoseconds, stream, kind, *details = (int(word) if word.isdecimal() else word for word in line.split())
        entries.append(Entry(nanoseconds, stream, kind, tuple(details)))
    return entries


def find_last(journal: list[Entry], kind: str) -> int:
    """Return the index of the last entry of type `kind` in the device trace `journal`."""
    return max(index for index, entry in enumerate(journal) if entry.kind == kind)
