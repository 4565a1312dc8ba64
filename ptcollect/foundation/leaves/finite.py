"""Whether numbers are finite, for little more than a look at each."""

from __future__ import annotations

import math

import torch
from torch import Tensor


def all_finite(x: Tensor) -> bool:
    """Whether `x` has neither NaN nor infinity in it; a tensor without values, in a plan, has none."""
    if x.is_complex():
        x = torch.view_as_real(x.resolve_conj())
    if x.is_meta or not x.numel() or not x.is_floating_point():
        return True
    if x.dtype.itemsize == 1:  # float8 has no arithmetic of its own
        x = x.to(torch.float32)
    # A sum takes half the time. That of finite numbers may overflow, but one that is finite had nothing else in it.
    if math.isfinite(x.sum().item()):
        return True
    least, most = torch.aminmax(x)  # isfinite would take twenty times as long
    return bool((least > -torch.inf) & (most < torch.inf))
