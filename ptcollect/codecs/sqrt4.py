"""`sqrt4`: 4-bit codes whose levels grow quadratically, for links on which `sqrt8` is still too slow."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.codecs.blocks import BlockCodec
from ptcollect.codecs.codec import Codec
from ptcollect.kernels.hop import Format, Kind

_MIN_SCALE = 2.0**-120  # a block with a smaller scale becomes zeros


def sqrt4(block: int = 32) -> Codec:
    r"""4.5 bits per element: a level of 0, 1, 6, 15, 28, 45, 66, 91 or 120, times one bfloat16 scale per block.

    .. math::
        C(x)_i = \text{sign}(x_i) \, s \, c_i (2 c_i - 1), \qquad
        c_i = \Big\lfloor \sqrt{\frac{|x_i|}{2 s}} + \frac{3}{4} \Big\rfloor, \qquad
        s = \max\Big(\frac{a}{120}, \frac{b}{91}\Big)

    where a is the largest magnitude in the block, and b is the largest among the elements of the opposite sign. Four
    bits can hold the level 120 for only one sign, which is stored as the sign of the scale.

    Zeros stay zero, and otherwise only elements below s/8 become zero: about a/960, compared with a/14 for `int4`.
    That matters to optimizers such as AdamW, which give small gradients as large a step as large ones.

    The short name ``"sqrt4"`` has no `error_feedback`, and therefore no state. It is much less accurate than
    ``"sqrt8"``, so use it only where the link still limits the step.

    The rounding is deterministic, so a large gradient that cancels only in the mean gets the same error in every step.
    If the ranks hold different classes of data, this bias can raise the final loss. Then use ``"sqrt8"``, or
    ``chain(error_feedback(), bucketize(), compress("sqrt4"), average())``.

    Args:
        block: elements per scale; packets are ceil(numel / 2) + 2 ceil(numel / block) bytes. The fused kernels need
            an even number.

    Returns:
        A codec for `compress`; also known as ``"sqrt4"``.

    Raises:
        ValueError: `block` is not positive.

    Source: companding, as in Smith 1957, Instantaneous companding of quantized signals; the signed scale is that of
    ggml's format Q4_0.

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.sqrt4()
    >>> packet = codec.encode(
    ...     torch.tensor([120.0, -26.0, 7.0, 0.4]), pc.codecs.Key(0, "w", 0, 0)
    ... )
    >>> codec.decode(packet, 4, torch.float32).tolist(), codec.wire_bytes(32)
    ([120.0, -28.0, 6.0, 1.0], 18)
    """
    return _Sqrt4(block)


@dataclass(frozen=True, repr=False)
class _Sqrt4(BlockCodec):
    name = "sqrt4"
    bits = 4
    levels = 120
    needs_feedback = False
    _sums_blocks = False
    block: int = 32

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        positive, negative = rows.amax(1), rows.amin(1).neg_()
        largest, opposite = torch.maximum(positive, negative), torch.minimum(positive, negative)
        size = self.rounded(torch.maximum(largest * (1 / 120), opposite * (1 / 91)))
        is_tiny = size < _MIN_SCALE
        scale = torch.where(positive > negative, -size, size)  # codes range from -8 to 7
        eighths = rows / (scale * 0.125).masked_fill_(is_tiny, torch.inf).unsqueeze(1)
        # Code c begins at (4c - 3)**2 eighths. An integer plus 0.5 is never close to that, so all devices give the
        # same codes, although torch's square root is not correctly rounded on all of them.
        roots = eighths.abs().floor_().add_(0.5).sqrt_()
        codes = roots.add_(3).mul_(0.25).floor_().copysign_(eighths)
        return scale.masked_fill_(is_tiny, 0), codes.clamp_(-8, 7)

    def numbers(self, codes: Tensor) -> Tensor:
        return codes.mul_(codes.abs().mul_(2).sub_(1))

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
        return Format(Kind.SQRT4, self._group, self.block) if has_kernel else None
