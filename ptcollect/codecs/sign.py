"""One bit per element: the sign, times the mean magnitude of the block."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.codecs.blocks import BlockCodec
from ptcollect.codecs.codec import BLOCK, Codec
from ptcollect.foundation.leaves.dtypes import make_divisor
from ptcollect.kernels.hop import Format, Kind


def sign(block: int = 65536) -> Codec:
    r"""1 bit per element and one float32 scale per block.

    .. math:: C(x) = \frac{\|x\|_1}{d} \, \text{sign}(x) \quad \text{in each block of } d

    so that :math:`\|C(x) - x\|^2 = (1 - \|x\|_1^2 / (d \|x\|_2^2)) \|x\|^2`. Zero counts as positive, but a block of
    zeros has scale 0 and stays zero. The error in each step is large, so use it with `error_feedback`.

    Args:
        block: elements per scale; packets are ceil(numel / 8) + 4 ceil(numel / block) bytes.

    Returns:
        A codec for `compress`; also known as ``"sign"``.

    Raises:
        ValueError: `block` is not positive.

    Source: Karimireddy et al. 2019, Error feedback fixes SignSGD, section 4; Seide et al. 2014.

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.sign()
    >>> packet = codec.encode(torch.tensor([3.0, -1.0]), pc.codecs.Key(0, "w", 0, 0))
    >>> codec.decode(packet, 2, torch.float32), codec.wire_bytes(9)
    (tensor([ 2., -2.]), 6)
    """
    return Sign(block)


@dataclass(frozen=True, repr=False)
class Sign(BlockCodec):
    """The 1-bit block codec that `sign` returns."""

    name = "sign"
    bits = 1
    scale_dtype = torch.float32
    unit = -1
    block: int = BLOCK

    @functools.cached_property
    def fused_format(self) -> Format | None:
        return Format(Kind.SIGN, self._group, self.block) if type(self) is Sign else None

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        size = rows.abs()
        scale = fold_rows(size) / make_divisor(rows.shape[1], rows)
        # Comparisons into a float tensor are vectorised; into a bool tensor they are not.
        return scale, torch.ge(rows, 0, out=size)

    def numbers(self, codes: Tensor) -> Tensor:
        return codes.bitwise_or_(1)  # -1 where the bit is set and 1 where it is not: hence `unit`


class ShortSign(Sign):
    """A `Sign` codec whose scales are bfloat16 instead of float32."""

    scale_dtype = torch.bfloat16


def fold_rows(rows: Tensor) -> Tensor:
    """Sum each row in place by adding its second half to its first repeatedly, in the same order on any CPU."""
    width = rows.shape[1]
    while width > 1:
        half = (width + 1) // 2
        rows[:, : width - half].add_(rows[:, half:width])
        width = half
    return rows[:, 0]
