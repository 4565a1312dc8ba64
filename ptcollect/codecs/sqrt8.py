"""`sqrt8`: 8-bit codes that stand for signed squares, so that small values survive beside an outlier."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.codecs.codec import Codec
from ptcollect.codecs.uniform import _Scaled
from ptcollect.kernels.hop import Format, Kind


def sqrt8(block: int = 256) -> Codec:
    r"""8 bits per element: the signed squares of 0 to 127, times one float32 scale per block.

    .. math::
        C(x)_i = \text{sign}(x_i) \, s \, \Big(\frac{c_i}{127}\Big)^2, \qquad s = \max_{j \in \text{block}} |x_j|

    where the integer :math:`c_i` gives the value nearest to :math:`x_i`. The error is at most about
    :math:`\sqrt{s |x_i|} / 127`. Elements below s/32258 become zero, compared with s/254 for `int8`. That matters to
    optimizers such as AdamW, which give small gradients as large a step as large ones.

    The short name ``"sqrt8"`` has no `error_feedback`, and therefore no state.

    Args:
        block: elements per scale; packets are numel + 4 ceil(numel / block) bytes, as for `int8`.

    Returns:
        A codec for `compress`; also known as ``"sqrt8"``.

    Raises:
        ValueError: `block` is not positive.

    Source: companding, as in Smith 1957, Instantaneous companding of quantized signals; the blocks are those of
    Dettmers et al. 2022, 8-bit optimizers via block-wise quantization.

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.sqrt8()
    >>> packet = codec.encode(
    ...     torch.tensor([16129.0, -26.0, 1.2]), pc.codecs.Key(0, "w", 0, 0)
    ... )
    >>> codec.decode(packet, 3, torch.float32).tolist(), codec.wire_bytes(3)
    ([16129.0, -25.0, 1.0], 7)
    """
    return _Sqrt8(block)


@dataclass(frozen=True, repr=False)
class _Sqrt8(_Scaled):
    name = "sqrt8"
    bits = 8
    levels = 127**2
    needs_feedback = False
    block: int = 256

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        scale, squares = self.normalize_blocks(rows)
        # The root of an integer up to 127**2 is at least 0.0009 from any tie. So rounding first gives the same codes
        # on every device, although torch's square root is not correctly rounded on all of them.
        roots = squares.abs_().round_().sqrt_()
        return scale, roots.round_().copysign_(rows)

    def numbers(self, codes: Tensor) -> Tensor:
        wide = codes.to(torch.int16)
        return wide.mul_(wide.abs())

    @functools.cached_property
    def fused_format(self) -> Format | None:
        return None if self._changes_format_of(_Sqrt8) else Format(Kind.SQRT8, self._group, self.block)
