"""Tensor operations for the outer step that allocate from `kernels.pool`, as page faults cost more than the math."""

from __future__ import annotations

import torch
from torch import Tensor

from ptcollect.foundation.leaves.traced import may_have_derivative
from ptcollect.foundation.torch_internals import is_tracing
from ptcollect.kernels.pool import MIN_BYTES, allocate
from ptcollect.kernels.row import are_addressable


def subtract(a: Tensor, b: Tensor) -> Tensor:
    """Return ``a - b`` for tensors of one shape and dtype."""
    return torch.sub(a, b, out=_allocate_like(a, a.dtype)) if _can_pool(a) and not may_have_derivative(b) else a - b


def copy_as(x: Tensor, dtype: torch.dtype) -> Tensor:
    """Return ``x.to(dtype, copy=True)``."""
    return _allocate_like(x, dtype).copy_(x) if _can_pool(x) else x.to(dtype, copy=True)


def make_zeros(like: Tensor) -> Tensor:
    """Return ``torch.zeros_like(like)``."""
    return _allocate_like(like, like.dtype).zero_() if _can_pool(like) else torch.zeros_like(like)


def _can_pool(x: Tensor) -> bool:
    is_large = x.is_cpu and x.numel() * x.itemsize >= MIN_BYTES
    return is_large and not is_tracing() and are_addressable([x]) and not may_have_derivative(x)


def _allocate_like(x: Tensor, dtype: torch.dtype) -> Tensor:
    return allocate(x.numel(), dtype, x.device).view(x.shape)
