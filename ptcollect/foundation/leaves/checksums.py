"""Checksums that show whether a tensor has been written to. Version counters miss writes through ``.data``."""

from __future__ import annotations

from typing import TypeGuard

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtensors import is_dtensor, local

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_CHUNK = 1 << 18  # elements
_CHUNK_FACTOR = 0x2545F4914F6CDD1D  # odd, so that an overflow loses no chunk


def compute_checksum(tensor: Tensor) -> Tensor:
    """Return the sum of the bits of this rank's part of `tensor`, on its device."""
    return _view_bits(tensor).sum(dtype=torch.int64)


def compute_ordered_checksum(tensor: Tensor) -> int:
    """Like `compute_checksum`, but slower, and the order of the elements matters. Zeros have the checksum 0."""
    bits = _view_bits(tensor).reshape(-1)
    generator = torch.Generator().manual_seed(0)
    factors = torch.empty(min(len(bits), _CHUNK), dtype=torch.int64, device="cpu").random_(generator=generator)
    factors = (factors | 1).to(bits.device)
    checksum = factors.new_zeros(())
    for chunk in torch.split(bits, _CHUNK):
        checksum = checksum * _CHUNK_FACTOR + (chunk * factors[: len(chunk)]).sum()
    return int(checksum)


def _view_bits(tensor: Tensor) -> Tensor:
    data = local(tensor).detach()
    if data.is_complex():
        data = torch.view_as_real(data.resolve_conj())
    return data.view(_INTEGERS[data.itemsize])


def has_checksum(value: object) -> TypeGuard[Tensor]:
    """Return whether `value` is a tensor in plain memory, which `compute_checksum` can read."""
    if not isinstance(value, Tensor):
        return False
    is_plain = type(value) in (Tensor, torch.nn.Parameter) or is_dtensor(value)
    return is_plain and value.layout == torch.strided and not (value.is_meta or value.is_quantized)
