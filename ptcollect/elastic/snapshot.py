"""The wire format of a served state: its structure, and the bytes of its storages as one sequence."""

from __future__ import annotations

import io
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, cast

import optree
import torch
from torch import Tensor

from ptcollect.foundation.state.serialization import view_bytes

_CHUNK_BYTES = 1 << 20


class Snapshot:
    """A payload whose storages can be read or filled by byte range. Strides and aliasing are preserved."""

    def __init__(self, structure: bytes, storages: Sequence[Tensor]) -> None:
        self.structure, self._storages = structure, storages
        self._starts = [0, *accumulate(map(len, storages))]
        self.nbytes = self._starts[-1]

    def view_range(self, start: int, stop: int) -> Iterator[memoryview]:
        """Yield bytes `start` to `stop` in chunks, each valid until the next. Only device tensors are copied."""
        while start < stop:
            index = bisect_right(self._starts, start) - 1
            chunk = self._storages[index][start - self._starts[index] :][: min(stop - start, _CHUNK_BYTES)].cpu()
            yield view_bytes(chunk)
            start += len(chunk)


def take_snapshot(payload: Any) -> Snapshot:
    """Return a snapshot that shares the memory of `payload`."""
    leaves, spec = optree.tree_flatten(optree.tree_map(_shrink_zeros, payload))
    storages: dict[object, tuple[int, Tensor]] = {}
    views = {}
    for position, leaf in enumerate(leaves):
        if _is_plain(leaf) and any(leaf.stride()):  # everything else stays in the structure
            storage = leaf.new_empty(0, dtype=torch.uint8).set_(leaf.untyped_storage())
            index, _ = storages.setdefault((leaf.device, storage.data_ptr(), len(storage)), (len(storages), storage))
            views[position] = index, leaf.dtype, (leaf.storage_offset(), tuple(leaf.shape), leaf.stride())
            leaves[position] = 0
    flat = [storage for _, storage in storages.values()]
    file = io.BytesIO()
    torch.save((spec.unflatten(leaves), views, [len(storage) for storage in flat]), file)
    return Snapshot(file.getvalue(), flat)


def allocate_payload(structure: bytes) -> tuple[dict[str, Any], Snapshot]:
    """Return an uninitialized payload on the CPU, and the snapshot through which to fill it."""
    tree, views, sizes = torch.load(io.BytesIO(structure), weights_only=True, map_location="cpu")
    leaves, spec = optree.tree_flatten(optree.tree_map(_expand_zeros, tree))
    storages = [torch.empty(size, dtype=torch.uint8, device="cpu") for size in sizes]
    for position, (index, dtype, geometry) in views.items():
        leaves[position] = torch.empty(0, dtype=dtype, device="cpu").set_(storages[index].untyped_storage(), *geometry)
    return cast("dict[str, Any]", spec.unflatten(leaves)), Snapshot(structure, storages)


def _is_plain(leaf: Any) -> bool:
    """Return whether `leaf` is a tensor that its storage, dtype and geometry describe completely."""
    if type(leaf) is not Tensor or leaf.layout != torch.strided:
        return False
    return not (leaf.is_quantized or leaf.is_meta or leaf.is_conj() or leaf.is_neg())


def _shrink_zeros(leaf: Any) -> Any:
    """Replace an all-zero tensor with an expanded scalar, so that torch.save writes only one element."""
    if _is_plain(leaf) and leaf.is_contiguous() and not leaf.as_strided((leaf.numel(),), (1,)).view(torch.uint8).any():
        return leaf.new_zeros(()).expand(leaf.shape)
    return leaf


def _expand_zeros(leaf: Any) -> Any:
    return leaf.clone(memory_format=torch.contiguous_format) if _is_plain(leaf) and not any(leaf.stride()) else leaf
