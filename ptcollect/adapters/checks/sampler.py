"""`Sampler`: reads a few elements from every row of many parameters, in one operation and in any memory layout."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import dropwhile

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from ptcollect.engine.call.subclasses import read_wrappers
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.dtypes import has_fractions
from ptcollect.foundation.torch_internals.func import list_stored_tensors

GROUP_SIZE = 64
_PLAIN_TYPES = (Tensor, nn.Parameter)
_LEAST_STACK_WIDTH = 32  # a narrower last dim is taken for a kernel's, whose rows are the output channels
_MOST_COPIED_ELEMENTS = 4096  # up to this size, a copy of a whole tensor takes less time than two strided reads
_MOST_KEPT_ELEMENTS = 1 << 24  # a kept view holds the old memory of a model that has been moved or converted


class Sampler:
    """Samples `params`, which must be watchable, at positions that depend only on their shapes.

    The samples come in groups of `GROUP_SIZE`. A parameter's first group is spread over all its elements. If that
    leaves a row with fewer than two samples, further groups cover every row, and so every element of a vector.
    """

    def __init__(self, params: Iterable[Tensor]) -> None:
        self._params = list(params)
        self._are_plain = all(type(param) in _PLAIN_TYPES and not param.is_complex() for param in self._params)
        self.group_counts: list[int] = []
        """The number of groups of each parameter in the last `read`. It is replaced if a size has changed."""
        self._sizes: list[int] = []
        self._strides: list[list[int]] = []
        """For each parameter, the stride of each part that is read from it."""
        self._positions = torch.zeros(0, device="cpu")
        """Where the samples are in those parts."""
        self._views: list[Tensor] = []
        self._addresses: list[int] = []
        """The addresses of the parameters that `_views` belong to."""

    def read(self) -> Tensor:
        """Return a float32 row for each group, on the device of the first parameter, without waiting for it."""
        tensors = self._params if self._are_plain else list(map(view_elements, self._params))
        sizes = list(map(Tensor.numel, tensors))
        if sizes != self._sizes:
            self._choose_positions(tensors)
        # Making the views takes longer than reading them, which matters only in a small model.
        addresses = list(map(Tensor.data_ptr, tensors))
        parts = self._views if addresses == self._addresses else self._select_parts(tensors, addresses)
        values = torch.cat(parts)
        if self._positions.device != values.device:
            self._positions = self._positions.to(values.device, non_blocking=not values.is_cpu)
        return values.index_select(0, self._positions).float().view(-1, GROUP_SIZE)

    def _choose_positions(self, tensors: list[Tensor]) -> None:
        self._sizes = list(map(Tensor.numel, tensors))
        self._strides, self._views, self._addresses = [], [], []
        group_counts, positions, part_start = [], [], 0
        for tensor, size in zip(tensors, self._sizes, strict=True):
            strides = _choose_strides(tensor)
            is_copied = size <= _MOST_COPIED_ELEMENTS
            group_counts.append(0)
            for stride in strides:
                count = -(-size // stride)  # rounded up
                groups = -(-count // GROUP_SIZE)
                indices = torch.arange(groups * GROUP_SIZE, device="cpu") % count  # repeats fill the last group
                positions.append(part_start + indices * (stride if is_copied else 1))
                group_counts[-1] += groups
                part_start += 0 if is_copied else count
            part_start += size if is_copied else 0
            self._strides.append([1] if is_copied else strides)
        self._positions = torch.cat(positions).to(torch.int32 if part_start < 1 << 31 else torch.int64)
        self.group_counts = group_counts

    def _select_parts(self, tensors: list[Tensor], addresses: list[int]) -> list[Tensor]:
        device, parts, are_views = tensors[0].device, [], True
        for tensor, size, strides in zip(tensors, self._sizes, self._strides, strict=True):
            for stride in strides:
                if tensor.is_contiguous():
                    part = tensor.data.as_strided((-(-size // stride),), (stride,))
                else:
                    part = tensor.data.take(torch.arange(0, size, stride, device=tensor.device))
                    are_views = False
                if part.device != device:
                    part = part.to(device, non_blocking=device.type != "cpu")
                    are_views = False
                parts.append(part)
        keeps_views = are_views and sum(self._sizes) <= _MOST_KEPT_ELEMENTS
        self._views, self._addresses = (parts, addresses) if keeps_views else ([], [])
        return parts


def is_watchable(param: Tensor) -> bool:
    """Return whether this rank holds elements of `param` that training can update."""
    if is_lazy(param) or param.is_meta or param.layout != torch.strided:
        return False
    return param.is_leaf and has_fractions(param) and local(param).numel() > 0


def view_elements(param: Tensor) -> Tensor:
    """Return this rank's elements of `param` as a plain, real tensor. Only some wrapper subclasses need a copy."""
    tensor = local(param)
    stored = list(list_stored_tensors(tensor).values())
    if len(stored) == 1 and stored[0].shape == tensor.shape:  # as in the weights of float8 training
        return view_elements(stored[0])
    if type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        tensor = read_wrappers({"parameter": tensor.detach()}, ["parameter"])["parameter"]
    tensor = tensor.detach().as_subclass(Tensor)
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def _choose_strides(tensor: Tensor) -> list[int]:
    """Return the stride of the first group of `tensor`, and that of its further groups if it needs any.

    The strides are odd. Widths are often multiples of 64, so an even stride would stay in a few columns.
    """
    size = tensor.numel()
    if size <= GROUP_SIZE:
        return [1]
    first_stride = -(-size // (GROUP_SIZE - 1)) | 1
    shape = list(dropwhile(lambda length: length == 1, tensor.shape))
    is_stack = len(shape) > 2 and shape[-1] >= _LEAST_STACK_WIDTH
    half_width = (shape[-1] if is_stack else size // shape[0]) // 2
    # One sample in a row could be as small as an update, or be in a column of zeros.
    row_stride = max((half_width - 1) | 1, 1)
    return [first_stride] if first_stride <= row_stride else [first_stride, row_stride]
