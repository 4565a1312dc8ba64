"""The global memory that a kernel may access."""

import ctypes
from collections.abc import Iterable

import numpy as np
import torch


class InvalidAccessError(Exception):
    """A kernel has accessed a misaligned address, or memory outside its operands."""


class GlobalMemory:
    """The memory of contiguous CPU `tensors`, at its real addresses."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        extents = [(tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes) for tensor in tensors if tensor.nbytes]
        self._starts, self._ends = np.array(extents).T
        self._first = int(self._starts.min())
        span = ctypes.c_uint8 * (int(self._ends.max()) - self._first)
        self.bytes = np.frombuffer(span.from_address(self._first), np.uint8)
        """It spans unmapped memory too, so index it only with the results of `locate`."""

    def locate(self, addresses: np.ndarray, size: int) -> np.ndarray:
        """Return the index in `bytes` of each address, after checking that its `size` bytes lie in one tensor."""
        column = addresses[:, None]
        is_inside = ((column >= self._starts) & (column + size <= self._ends)).any(axis=1)
        if not is_inside.all():
            raise InvalidAccessError(f"{size} bytes at {addresses[~is_inside][0]:#x} are outside the operands")
        return addresses - self._first


def check_alignment(addresses: np.ndarray, size: int) -> None:
    """Raise unless each access of `size` bytes is aligned to that size, as a GPU requires."""
    if (misaligned := addresses[addresses % size != 0]).size:
        raise InvalidAccessError(f"{size} bytes at {misaligned[0]:#x} are misaligned")
