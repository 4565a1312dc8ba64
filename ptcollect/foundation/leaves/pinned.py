"""Copies between devices and the host, through two pinned buffers of bounded size.

The device works on one buffer while the host works on the other. Whole tensors are never pinned: torch's allocator
would round each up to a power of two, and keep that memory locked until the process ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.foundation.leaves.events import has_streams, record_event

BUFFER_BYTES = 32 << 20
_ALIGNMENT = 16  # the widest dtype


class _Piece(NamedTuple):
    """A chunk to copy: 1-D views of corresponding elements on the host and on the device."""

    on_host: Tensor
    on_device: Tensor


def copy_to_host(tensors: Sequence[Tensor], out: Sequence[Tensor] = ()) -> list[Tensor]:
    """Copy `tensors` to `out` or to new pageable host memory, with the same strides, and wait for the copies."""
    copies = list(out)
    pieces: list[_Piece] = []
    for index, tensor in enumerate(tensors):
        if _can_stage(tensor):
            copies += [] if out else [torch.empty_like(tensor, device="cpu")]
            pieces += _cut_pieces(copies[index], tensor)
        elif out:
            out[index].copy_(tensor)
        else:
            copies.append(tensor.to("cpu", copy=True))
    in_flight: deque[tuple[Any, list[_Piece], list[Tensor]]] = deque()
    for batch in _list_batches(pieces):
        staged = _allocate_pinned(batch)
        for piece, place in zip(batch, staged, strict=True):
            place.copy_(piece.on_device, non_blocking=True)
        in_flight.append((record_event(batch[0].on_device.device), batch, staged))
        if len(in_flight) == 2:
            _collect_batch(*in_flight.popleft())
    while in_flight:
        _collect_batch(*in_flight.popleft())
    return copies


def copy_to_devices(targets: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Copy `values` from the host into `targets`, in their current streams. `values` may be changed on return."""
    pieces: list[_Piece] = []
    for target, value in zip(targets, values, strict=True):
        if _can_stage(target) and (value.shape, value.dtype) == (target.shape, target.dtype):
            pieces += _cut_pieces(value, target)
        else:
            target.copy_(value)
    in_flight: deque[Any] = deque()
    for batch in _list_batches(pieces):
        if len(in_flight) == 2:  # the allocator reuses a buffer only after its copies, and would add others
            in_flight.popleft().synchronize()
        _send_batch(batch)
        in_flight.append(record_event(batch[0].on_device.device))


def _collect_batch(copied: Any, batch: list[_Piece], staged: list[Tensor]) -> None:
    copied.synchronize()  # the buffer holds old data until the device has made the copies
    for piece, place in zip(batch, staged, strict=True):
        piece.on_host.copy_(place)


def _send_batch(batch: list[_Piece]) -> None:
    for piece, place in zip(batch, _allocate_pinned(batch), strict=True):
        piece.on_device.copy_(place.copy_(piece.on_host), non_blocking=True)


def _can_stage(tensor: Tensor) -> bool:
    """Return whether `tensor` is on a device with streams, and has no gaps in memory."""
    return has_streams(tensor.device) and type(tensor) is Tensor and tensor.permute(_order_dims(tensor)).is_contiguous()


def _order_dims(tensor: Tensor) -> list[int]:
    return sorted(range(tensor.dim()), key=tensor.stride, reverse=True)


def _cut_pieces(on_host: Tensor, on_device: Tensor) -> list[_Piece]:
    """Split both tensors into chunks that fit into a pinned buffer. `on_host` is copied if its strides differ."""
    dims, step = _order_dims(on_device), BUFFER_BYTES // on_device.itemsize
    host, device = on_host.permute(dims).reshape(-1), on_device.permute(dims).view(-1)
    return [_Piece(host[start : start + step], device[start : start + step]) for start in range(0, len(device), step)]


def _list_batches(pieces: Sequence[_Piece]) -> Iterator[list[_Piece]]:
    """Group consecutive tensor chunks into batches that are on one device and fit into one pinned buffer."""
    batch: list[_Piece] = []
    used = 0
    for piece in pieces:
        size = _count_bytes(piece)
        if batch and (used + size > BUFFER_BYTES or piece.on_device.device != batch[0].on_device.device):
            yield batch
            batch, used = [], 0
        batch.append(piece)
        used += size
    if batch:
        yield batch


def _count_bytes(piece: _Piece) -> int:
    return piece.on_device.nbytes + -piece.on_device.nbytes % _ALIGNMENT


def _allocate_pinned(batch: list[_Piece]) -> list[Tensor]:
    """Allocate one pinned buffer, and return a view of it for each piece of `batch`."""
    sizes = list(map(_count_bytes, batch))
    places = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=True).split_with_sizes(sizes)
    return [place[: like.nbytes].view(like.dtype) for place, (_, like) in zip(places, batch, strict=True)]
