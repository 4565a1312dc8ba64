"""`Sampler`: reads the same few elements of many parameters, in one operation and in any memory layout."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtensors import is_dtensor, local

ELEMENTS = 64  # of each parameter
_MOST_KEPT_ELEMENTS = 1 << 24  # a kept view holds the old memory of a model that has been moved or converted


class Sampler:
    """Samples `params`, which must be samplable, at positions that depend only on their sizes."""

    def __init__(self, params: Iterable[Tensor]) -> None:
        self._params = list(params)
        self._has_dtensors = any(map(is_dtensor, self._params))
        self._sizes: list[int] = []
        self._counts: list[int] = []
        self._strides: list[int] = []
        self._positions = torch.zeros(0, device="cpu")
        """For each parameter, where its samples are among those of all."""
        self._views: list[Tensor] = []
        self._addresses: list[int] = []
        """The addresses of the parameters that `_views` belong to."""

    def read(self) -> Tensor:
        """Return a float32 row of samples for each parameter, on the device of the first, without waiting for it."""
        tensors = list(map(local, self._params)) if self._has_dtensors else self._params
        sizes = list(map(Tensor.numel, tensors))
        if sizes != self._sizes:
            self._choose_positions(sizes)
        # Making the views takes longer than reading them, which matters only in a small model.
        addresses = list(map(Tensor.data_ptr, tensors))
        parts = self._views if addresses == self._addresses else self._select_parts(tensors, addresses)
        values = torch.cat(parts).float()
        if self._positions.device != values.device:
            self._positions = self._positions.to(values.device, non_blocking=not values.is_cpu)
        return values.index_select(0, self._positions).view(-1, ELEMENTS)

    def _choose_positions(self, sizes: list[int]) -> None:
        self._sizes, self._views, self._addresses = sizes, [], []
        self._strides = list(map(_choose_stride, sizes))
        self._counts = [-(-size // stride) for size, stride in zip(sizes, self._strides, strict=True)]
        counts = torch.tensor(self._counts, device="cpu")[:, None]
        starts = counts.cumsum(0) - counts
        # A parameter with fewer samples than a row has repeats them.
        offsets = torch.arange(ELEMENTS, device="cpu") % counts
        self._positions = (starts + offsets).flatten()

    def _select_parts(self, tensors: list[Tensor], addresses: list[int]) -> list[Tensor]:
        device, parts, are_views = tensors[0].device, [], True
        for tensor, count, stride in zip(tensors, self._counts, self._strides, strict=True):
            if tensor.is_contiguous():
                part = tensor.data.as_strided((count,), (stride,))
            else:
                part = tensor.data.take(torch.arange(0, count * stride, stride, device=tensor.device))
                are_views = False
            if part.device != device:
                part = part.to(device, non_blocking=device.type != "cpu")
                are_views = False
            parts.append(part)
        keeps_views = are_views and sum(self._sizes) <= _MOST_KEPT_ELEMENTS
        self._views, self._addresses = (parts, addresses) if keeps_views else ([], [])
        return parts


def _choose_stride(size: int) -> int:
    """Return a stride that spreads the samples over the rows and the columns of a matrix.

    Widths are often multiples of 64, so a 64th of the size would stay in the first columns.
    """
    if size <= ELEMENTS:
        return 1
    stride = -(-size // (ELEMENTS - 1))  # rounded up
    return stride | 1  # odd
