"""`sqrt4`: dithered 4-bit codes that stand for signed powers, for links on which `sqrt5` is still too slow."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.codecs.codec import Codec, read_seed
from ptcollect.codecs.dither import get_variant
from ptcollect.codecs.narrow_dither import NarrowDithered
from ptcollect.kernels.dither_format import SQRT4
from ptcollect.kernels.hop import Format, Kind


def sqrt4(block: int = 32, *, seed: int | None = None) -> Codec:
    """4.5 bits per element, rounded without bias as by `sqrt8`, with codes from -8 to 7 and 2 bytes per block.

    A block takes the power 4 if the geometric mean of its nonzero elements is below about 1/23 of the largest, where
    none counts as less than 1/512 of it. It takes the power 8 if most of them are below 1/65536. In such blocks, the
    largest element has its own code. Zeros stay zero. A block with only one nonzero magnitude, such as a scalar's, is
    rounded to the nearest level, which is within 2.4 %. Weights are always rounded to nearest, as by `sqrt8`. The
    largest weight of a block is then off by up to 11 %, and so are nearly equal ones, such as the gains of a norm.

    The short name ``"sqrt4"`` has no `error_feedback`, and therefore no state. It has twice the error of
    ``"sqrt5"``, so use it only where the link still limits the step.

    Args:
        block: elements per scale; packets are ceil(numel / 2) + 2 ceil(numel / block) bytes. The fused kernels need
            an even number.
        seed: selects the hash from which the dither comes; it must be the same on all ranks.

    Returns:
        A codec for `compress`; also known as ``"sqrt4"``.

    Raises:
        ValueError: `block` is not positive.

    Source: as for `sqrt8`; the signed scale is that of ggml's format Q4_0.

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.sqrt4()
    >>> x = torch.tensor([1000.0, -2.6, 0.1])
    >>> packet = codec.encode(x, pc.codecs.Key(0, "w", 0, 0))
    >>> [f"{value:.3g}" for value in codec.decode(packet, 3, torch.float32)]
    ['1.02e+03', '-2.07', '0.117']
    >>> codec.wire_bytes(32)
    18
    """
    return _Sqrt4(block, read_seed("sqrt4", seed))


@dataclass(frozen=True, repr=False)
class _Sqrt4(NarrowDithered):
    name = "sqrt4"
    bits = 4
    _layout = SQRT4
    block: int = 32
    seed: int = 0

    def _pack_codes(self, codes: Tensor) -> Tensor:
        # Adjacent codes share a byte, so that the Triton kernel needs no second launch to pack them.
        packed = codes[::2] & 15
        packed[: len(codes) // 2].add_(codes[1::2], alpha=16)
        return packed.view(torch.uint8)

    def _unpack_codes(self, packed: Tensor, numel: int) -> Tensor:
        signed = packed.view(torch.int8)
        return torch.stack([signed * 16, signed], 1).bitwise_right_shift_(4).view(-1)[:numel]

    @functools.cached_property
    def fused_format(self) -> Format | None:
        has_kernel = self.block % 2 == 0 and not self._changes_format_of(_Sqrt4)
        if not has_kernel:
            return None
        return Format(Kind.SQRT4, self._group, self.block, nearest=self._nearest, salt=self._salt)

    def _adapt(self, *, to_weights: bool) -> Codec:
        kind = _NearestSqrt4 if to_weights else _Sqrt4
        return get_variant(kind, self.block, self.seed) if self.is_builtin else self


class _NearestSqrt4(_Sqrt4):
    name = "sqrt4"
    _nearest = True
