"""Operands of the fused kernels that are hard to get right: extreme values, in scattered and guarded tensors."""

from __future__ import annotations

import itertools
import os
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch
import torch.nn.functional as F
from torch import Tensor

from ptcollect.codecs import Codec, Hop, Key, Row

KEY = Key(0, "w", 0, 0)
KINDS = ("normal", "ties", "subnormal", "huge", "zeros", "sparse", "any bits", "nonfinite", "wide", "outliers", "signs")
_GUARD = 24576.0  # surrounds every tensor, to catch writes out of bounds
_LARGEST = torch.finfo(torch.float32).max
_CARRIED_SCALE = 2.0


def disable_kernels() -> AbstractContextManager[Any]:
    return mock.patch.dict(os.environ, PTCOLLECT_KERNELS="0")


def draw_values(kind: str, numel: int, seed: int) -> Tensor:
    """Return a float32 vector on the CPU, of one of `KINDS`."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(numel, generator=generator)
    if kind == "normal":
        return x
    integers = torch.randint(-(2**31), 2**31, (numel,), generator=generator, dtype=torch.int32)
    match kind:
        case "ties":  # halfway between the codes of int4, int8, bf16 or fp16
            levels = (7, 127, 256, 2048)[seed % 4]
            return (x * levels).round().div(2).clamp(-levels, levels)
        case "subnormal":
            return x * 2.0 ** -(126 + seed % 22)
        case "huge":
            return torch.where(torch.arange(numel) < numel / 2, (x * _LARGEST).clamp(-_LARGEST, _LARGEST), x * 1e-38)
        case "zeros":
            return x * 0
        case "sparse":
            return x * (integers % 50 == 0)
        case "any bits":
            return integers.view(torch.float32).nan_to_num()
        case "nonfinite":
            x[integers[:3] % numel] = torch.tensor([torch.nan, torch.inf, -torch.inf, 1e5]).roll(seed)[: min(3, numel)]
            return x
        case "wide":  # reaches each power that the sqrt codecs can choose
            return x * 2.0 ** -(integers % (4 + 5 * (seed % 8)))
        case "outliers":
            return x * torch.where(integers % 40 == 0, 2.0 ** (4 + 3 * (seed % 8)), 1.0)
        case "signs":
            return x[:1] * (integers % (2 + seed % 2) - 1)
    raise ValueError(f"expected one of {KINDS}, got {kind!r}")


@dataclass(frozen=True)
class Variant:
    """The operands that a kernel is compiled for. The default only encodes."""

    codec: Codec
    encodes: bool = True
    dtype: torch.dtype = torch.float32
    has_carried: bool = False
    has_received: bool = False
    residual: str | None = None
    """None, "added", or "waiting" in the memory of x."""
    out: str | None = None
    """None, "new" or "over x"."""
    keep: float = 0.5
    alpha: float = 0.5
    divisor: float = 1.0
    is_aligned: bool = True


def build_hop(variant: Variant, kind: str, numel: int, seed: int, device: torch.device) -> tuple[Hop, list[Tensor]]:
    """Return a hop on about `numel` values of `kind`, and the buffers that hold its tensors between guards."""
    grain = 4 if variant.is_aligned else 1  # tensors begin at multiples of it, in memory and in their row
    offset = 0 if variant.is_aligned else 3
    numel += offset
    cuts = (5, 300, 1100, 40_000)[: seed % 5]
    buffers = []

    def draw_operand(index: int) -> Tensor:
        return draw_values(kind, offset + numel, seed + index)

    def scatter(values: Tensor, shift: int) -> Row:
        inner_bounds = [(cut + shift) % len(values) // grain * grain for cut in cuts]
        pieces = []
        for start, stop in itertools.pairwise(sorted({0, *inner_bounds, len(values)})):
            buffer = F.pad(values[start:stop], (grain, grain), value=_GUARD).to(device, non_blocking=True)
            buffers.append(buffer)
            pieces.append(buffer[grain:-grain])
        return Row.over(*pieces)[offset:]

    x = scatter(draw_operand(0).to(variant.dtype), 0)
    hop = Hop(x, keep=variant.keep, alpha=variant.alpha, divisor=variant.divisor, unit=3.0)
    if variant.has_carried:
        carried = draw_operand(1)
        # torch may fuse this multiply-add, so its bits are defined only if the product does not overflow.
        carried[(carried * _CARRIED_SCALE).isinf()] /= _CARRIED_SCALE
        hop.carried = scatter(carried, 1)
        hop.carried_scale = _CARRIED_SCALE
    if variant.has_received:
        with disable_kernels():
            hop.received = variant.codec.encode(draw_values(kind, numel, seed + 2), KEY).to(device, non_blocking=True)
    if variant.residual == "added":
        hop.residual = scatter(draw_operand(3), 3)
        hop.adds_residual = True
    elif variant.residual == "waiting":
        hop.residual = x
        hop._waits = True
    if variant.out == "new":
        hop.out = scatter(draw_operand(4).to(variant.dtype), 4)
    elif variant.out == "over x":
        hop.out = x
    return hop, buffers
