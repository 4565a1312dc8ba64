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

The journal reads no clock. Its time advances only within `count_calls`, so it repeats exactly for given versions of
Python and torch.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from benchmarks.cluster.null_device import register_device

CALL_NANOSECONDS = {"fast": 750, "slow": 1500}
"""The price of a call of a Python or built-in function: about its CPU time on an AMD EPYC, and on a Xeon of 2 GHz.

``python -m benchmarks host_time --rate`` measures it.
"""
_META_KERNELS = ("torch/_refs", "torch/_prims", "torch/_meta_reg", "torch/_decomp", "torch/_compile")

_device: ctypes.CDLL


class Entry(NamedTuple):
    nanoseconds: int
    """The price of the calls that were counted before this entry; as recorded, on the slow host."""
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
def uncounted() -> Iterator[None]:
    """Decorate a recorder, so that `count_calls` also leaves out the functions that it calls."""
    yield


def count_calls(step: Callable[[], None]) -> None:
    """Run `step`, and advance the journal's clock at each call of a Python or built-in function in this thread.

    The mocks of this folder are left out, and so are the meta kernels that infer shapes for the mock GPU.
    """
    offset = ctypes.c_longlong.in_dll(_device, "shape_nanoseconds")
    price, folder, decorator = CALL_NANOSECONDS["slow"], str(Path(__file__).parent), uncounted()(step).__code__
    is_meta_kernel = cache(lambda file: any(part in file for part in _META_KERNELS))
    muted_frame = None

    def observe(frame: FrameType, event: str, _: object) -> None:
        nonlocal muted_frame
        if muted_frame is not None:
            if frame is muted_frame and event == "return":
                muted_frame = None
        elif event in ("call", "c_call"):
            code = frame.f_code
            if code is decorator or is_meta_kernel(code.co_filename):
                muted_frame = frame
            elif not code.co_filename.startswith(folder):
                offset.value -= price

    sys.setprofile(observe)
    try:
        step()
    finally:
        sys.setprofile(None)


def price_calls(journal: list[Entry], host: str) -> list[Entry]:
    """Return the recorded `journal` with the times of `host`, a key of `CALL_NANOSECONDS`."""
    recorded, price = CALL_NANOSECONDS["slow"], CALL_NANOSECONDS[host]
    return [entry._replace(nanoseconds=entry.nanoseconds // recorded * price) for entry in journal]


def read_journal() -> list[Entry]:
    entries = []
    for line in _device.read_journal().decode().splitlines():
        nanoseconds, stream, kind, *details = (int(word) if word.isdecimal() else word for word in line.split())
        entries.append(Entry(nanoseconds, stream, kind, tuple(details)))
    return entries


def find_last(journal: list[Entry], kind: str) -> int:
    """Return the index of the last entry of type `kind` in the device trace `journal`."""
    return max(index for index, entry in enumerate(journal) if entry.kind == kind)
