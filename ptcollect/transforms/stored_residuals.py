"""Storage formats of error-feedback residuals between steps: full precision, bfloat16, or `int8` packets (bytes)."""

from __future__ import annotations

import bisect
from collections.abc import Callable

import torch
from torch import Tensor

from ptcollect.codecs.cast import cast_saturating
from ptcollect.codecs.codec import Key
from ptcollect.codecs.uniform import int8
from ptcollect.foundation.leaves.dtypes import wide_dtype
from ptcollect.foundation.profiling import trace_work

STORES = ("int8", "bf16")

SMALL = 4096  # elements; compressing a smaller residual costs time and saves almost no memory

_INT8 = int8()


def make_zero_residual(leaf: Tensor, store: str | None) -> Tensor:
    """Return a zero residual for `leaf` in the storage format `store`."""
    if _is_stored_uncompressed(leaf, store):
        return torch.zeros(leaf.shape, dtype=wide_dtype(leaf.dtype), device=leaf.device)
    if store == "bf16":
        return torch.zeros(leaf.shape, dtype=torch.bfloat16, device=leaf.device)
    return torch.zeros(_INT8.wire_bytes(leaf.numel()), dtype=torch.uint8, device=leaf.device)


def pack_residual(residual: Tensor, store: str | None) -> Tensor:
    """Convert `residual` to the storage format `store`."""
    if _is_stored_uncompressed(residual, store):
        return residual
    if store == "bf16":
        trace_work("copy", residual.numel())
        return cast_saturating(residual, torch.bfloat16)
    trace_work("encode int8()", residual.numel())
    return (
        make_zero_residual(residual, store)
        if residual.is_meta
        else _INT8.encode(residual.reshape(-1), Key(0, "residual", 0, 0))
    )


def unpack_residual(waiting: Tensor, leaf: Tensor | None = None) -> Tensor:
    """Decode a stored residual to the shape of `leaf`, in at least float32.

    Without `leaf`, a packet is decoded to a flat float32 tensor.
    """
    if waiting.dtype == torch.bfloat16:
        return waiting.to(torch.float32 if leaf is None else wide_dtype(leaf.dtype))
    if waiting.dtype != torch.uint8:
        return waiting
    size = len(waiting)
    if leaf is None:  # packet size grows with the number of elements
        numel = bisect.bisect_left(range(size + 1), size, key=_INT8.wire_bytes)
        return _INT8.decode(waiting, numel, torch.float32)
    trace_work("decode int8()", leaf.numel())
    if waiting.is_meta:
        return torch.empty_like(leaf, dtype=wide_dtype(leaf.dtype))
    return _INT8.decode(waiting, leaf.numel(), wide_dtype(leaf.dtype)).view(leaf.shape)


def _is_stored_uncompressed(leaf: Tensor, store: str | None) -> bool:
    return store is None or leaf.is_complex() or leaf.numel() < SMALL


class Waiting(dict[str, Tensor]):
    """A dict of residuals by path that converts each one lazily, when it is popped."""

    def __init__(self, waiting: dict[str, Tensor], ready: Callable[[str, Tensor], Tensor]) -> None:
        super().__init__(waiting)
        self._ready = ready

    def pop(self, path: str) -> Tensor:  # type: ignore[override]  # there is no default
        return self._ready(path, super().pop(path))
