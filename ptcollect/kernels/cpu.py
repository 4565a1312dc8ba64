"""Python bindings of the fused CPU kernels for quantization (hop.c) and top-k selection (topk.c)."""

from __future__ import annotations

from array import array
from ctypes import Structure, c_double, c_int64, c_void_p
from typing import Protocol

import torch
from torch import Tensor

from ptcollect.foundation.torch_internals import is_tracing
from ptcollect.kernels import library
from ptcollect.kernels.hop import Format, Hop
from ptcollect.kernels.library import declare
from ptcollect.kernels.row import Row, Segments


class _Row(Structure):
    _fields_ = (*declare(c_void_p, "addresses bounds channels pixels"), *declare(c_int64, "start is_bf16 streams"))


class _Hop(Structure):
    _fields_ = (
        *declare(_Row, "x carried residual out"),
        *declare(c_void_p, "received packet terms"),
        *declare(c_int64, "term_count numel kind block group saturates nearest salt adds_residual waits"),
        *declare(c_double, "keep alpha divisor unit scale carried_scale"),
    )


class _TopK(Structure):
    _fields_ = (
        *declare(c_void_p, "x values indices head"),
        *declare(c_int64, "rows width kept low low_bytes high_bytes"),
    )


def run_hop(form: Format, hop: Hop, packet: Tensor | None) -> None:
    """Run the fused decode-accumulate-encode C kernel on the operands in `hop`, writing the encoding to `packet`.

    `dispatch` must have validated the operands.
    """
    numel = hop.x.numel
    keeps_x = hop.received is None or hop.keep
    inputs = (hop.x, hop.carried) if keeps_x and not hop._terms else (None, None)
    rows = map(_describe_row, (*inputs, hop.residual, hop.out))
    packets = [None if data is None else data.data_ptr() for data in (hop.received, packet)]
    terms = array("q", map(Tensor.data_ptr, hop._terms))
    layout = numel, form.kind, min(form.block, numel), min(form.group, numel), form.saturates, form.nearest, form.salt
    factors = hop.keep, hop.alpha, hop.divisor, hop.unit, form.scale, hop.carried_scale
    job = _Hop(*rows, *packets, *terms.buffer_info(), *layout, hop.adds_residual, hop._waits, *factors)
    library.run_kernel("hop", job, numel, form.group)


def _describe_row(row: Row | None) -> tuple[int | None, ...]:
    if row is None or (segments := row.segments).addresses is None:
        return ()
    channels = pixels = None
    if segments.channels_last is not None:
        channels, pixels = (table.buffer_info()[0] for table in segments.channels_last)
    addresses, bounds = segments.addresses.buffer_info()[0], segments.bounds.buffer_info()[0]
    return addresses, bounds, channels, pixels, row.start, segments.dtype == torch.bfloat16


class Chunks(Protocol):
    """The layout of equal-sized chunks of a tensor, in each of which top-k is selected; see `codecs.chunks.Part`."""

    @property
    def rows(self) -> int: ...
    @property
    def width(self) -> int: ...
    @property
    def kept(self) -> int: ...
    @property
    def low(self) -> int: ...
    @property
    def sizes(self) -> tuple[int, int]: ...


def try_select(x: Tensor, chunks: Chunks) -> tuple[Tensor, Tensor] | None:
    """Return the encoded indices and the values of each chunk's largest elements, or None without a kernel."""
    if not _accepts(x, torch.float32, chunks.rows * chunks.width, chunks):
        return None
    head = x.new_empty(chunks.rows * sum(chunks.sizes), dtype=torch.uint8)
    values = x.new_empty(chunks.rows * chunks.kept)
    _run_topk("topk_encode", chunks, x.data_ptr(), values.data_ptr(), None, head.data_ptr())
    return head, values


def try_decode_indices(head: Tensor, chunks: Chunks) -> Tensor | None:
    """Decode the top-k indices of each chunk from the bytes `head`; None if no kernel applies or `head` is corrupt."""
    if not _accepts(head, torch.uint8, chunks.rows * sum(chunks.sizes), chunks):
        return None
    indices = head.new_empty((chunks.rows, chunks.kept), dtype=torch.int64)
    return indices if _run_topk("topk_decode", chunks, None, None, indices.data_ptr(), head.data_ptr()) else None


def _accepts(x: Tensor, dtype: torch.dtype, numel: int, chunks: Chunks) -> bool:
    fits = x.is_cpu and x.dtype == dtype and x.numel() == numel and chunks.width < 2**29  # indices are int32
    return fits and not is_tracing() and library.is_available() and Segments([x]).addresses is not None


def _run_topk(name: str, chunks: Chunks, *pointers: int | None) -> bool:
    job = _TopK(*pointers, chunks.rows, chunks.width, chunks.kept, chunks.low, *chunks.sizes)
    return library.run_kernel(name, job, chunks.rows, max(1, _GRAIN // chunks.width))


_GRAIN = 1 << 19  # elements that are worth a thread
