"""A fast check that a tensor contains no NaN or Inf."""

from __future__ import annotations

import math

import torch
from torch import Tensor


def all_finite(x: Tensor) -> bool:
    """Return whether `x` contains no NaN or Inf. Meta tensors, which `plan` uses, count as finite."""
    if x.is_complex():
        x = torch.view_as_real(x.resolve_conj())
    if x.is_meta or not x.numel() or not x.is_floating_point():
        return True
    if x.dtype.itemsize == 1:  # float8 has no arithmetic of its own
        x = x.to(torch.float32)
    # A sum takes half the time. It can overflow on finite inputs, but a finite sum proves that all inputs are finite.
    if math.isfinite(x.sum().item()):
        return True
    least, most = torch.aminmax(x)  # isfinite would take twenty times as long
    return bool((least > -torch.inf) & (most < torch.inf))
