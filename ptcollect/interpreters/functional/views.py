"""Pickles tensors so that views of one storage still share it when loaded.

Plain pickle would write a copy of the whole storage for each view.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch
from torch import Tensor


def dump_tensors(value: Any) -> bytes:
    """Pickle `value`, writing each shared tensor storage only once. ``pickle.loads`` reads the result."""
    file = io.BytesIO()
    _Pickler(file).dump(value)
    return file.getvalue()


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self._storages: dict[tuple[torch.device, int, int], Tensor] = {}  # pickle writes one object only once

    def reducer_override(self, x: Any) -> Any:
        is_plain = type(x) is Tensor and x.layout is torch.strided and not (x.is_quantized or x.is_nested or vars(x))
        if not is_plain or x.is_meta or x.is_conj() or x.is_neg():
            return NotImplemented
        storage = x.untyped_storage()
        whole = torch.empty(0, dtype=torch.uint8, device=x.device).set_(storage)
        whole = self._storages.setdefault((x.device, storage.data_ptr(), storage.nbytes()), whole)
        if whole is x:
            return NotImplemented
        return _rebuild_view, (whole, x.dtype, x.storage_offset(), x.shape, x.stride(), x.requires_grad)


def _rebuild_view(
    whole: Tensor, dtype: torch.dtype, offset: int, shape: torch.Size, stride: tuple[int, ...], requires_grad: bool
) -> Tensor:
    view = torch.empty(0, dtype=dtype, device=whole.device).set_(whole.untyped_storage(), offset, shape, stride)
    return view.requires_grad_(requires_grad)
