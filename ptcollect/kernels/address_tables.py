"""Uploads the tables of bounds and addresses through which a Triton kernel accesses a `Row`."""

from __future__ import annotations

import functools
from array import array

import torch
from torch import Tensor

from ptcollect.foundation.caches import cache_by_size
from ptcollect.foundation.leaves.events import get_current_stream, has_streams, is_capturing
from ptcollect.kernels.captured_tables import CapturedTables
from ptcollect.kernels.row import Row, Segments

_MIN_ALLOCATION = 512  # bytes, in torch's caching allocator
_captured_tables = CapturedTables()


def locate_row(row: Row) -> tuple[Tensor, int]:
    """Return the table of the tensors in `row`, on their device, and the row's start. They must be addressable."""
    segments = row.segments
    if len(segments.tensors) == 1:
        first_element = segments.tensors[0].data_ptr() // segments.dtype.itemsize
        return _describe_memory(segments.device), first_element + row.start
    if segments.device_table is None:
        segments.device_table = _find_table(segments)
    return segments.device_table, row.start


def _find_table(segments: Segments) -> Tensor:
    device = segments.device
    entries = array("q", [len(segments.tensors), *segments.bounds, *(segments.addresses or ())])
    if is_capturing():  # a graph must own its table, because it would outlive an entry of the cache
        table = _captured_tables.keep(torch.frombuffer(entries, dtype=torch.int64))
        return table.to(device, non_blocking=True)
    if _captured_tables.needs_block and device.type == "cuda":
        _captured_tables.reserve_block()
    stream = get_current_stream(device) if has_streams(device) else None
    return upload_table(entries.tobytes(), device, stream)


# The key is the table's content, so an entry is right for whichever tensors lie at these addresses now. It has the
# stream, because only that one is ordered after the upload.
@cache_by_size(lambda table, *_: max(table.nbytes, _MIN_ALLOCATION), 1 << 18)
def upload_table(entries: bytes, device: torch.device, stream: object) -> Tensor:
    """Return the int64 `entries` on `device`, for kernels in `stream`."""
    table = torch.frombuffer(bytearray(entries), dtype=torch.int64)
    if torch.version.hip and device.type == "cuda":  # on ROCm 6.2, a copy from pageable memory waits for its stream
        table = table.pin_memory()
    return table.to(device, non_blocking=True)


@functools.cache
def _describe_memory(device: torch.device) -> Tensor:
    """Return the table of one endless tensor at address 0, so that a row in a single tensor needs no upload.

    The copy blocks, so every stream may read the table.
    """
    return torch.tensor([1, 0, 1 << 62, 0], dtype=torch.int64, device="cpu").to(device)
