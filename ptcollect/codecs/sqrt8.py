"""`sqrt8`: dithered 8-bit codes that stand for signed powers, so that small values survive beside an outlier."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.codecs.codec import Codec, read_seed
from ptcollect.codecs.dither import Blocks, Dithered, get_variant, round_to_codes, round_top, select_by_mode, to_float
from ptcollect.kernels.dither_format import SQRT8
from ptcollect.kernels.hop import Format, Kind


def sqrt8(block: int = 256, *, seed: int | None = None) -> Codec:
    r"""8 bits per element, rounded without bias to levels that are closer together near zero, and 4 bytes per block.

    .. math::
        C(x)_i = \text{sign}(x_i) \, u \sum_{k=0}^{c_i - 1} p \, (k + f)^{p-1}, \qquad
        c_i = \big\lceil (|x_i| / u)^{1/p} - f \big\rceil, \qquad u = \max_{j \in \text{block}} |x_j| \, / \, 127^p

    The power p is 2, or 4 if a nonzero element of the block is below :math:`2^{-14}` of the largest, or 8 if one is
    below :math:`2^{-30}`. So small elements survive beside an outlier, which matters to optimizers such as AdamW. The
    phase f in (0, 1) is a hash of the block, and the mean of C(x) over f is x. Zeros stay zero. With p = 2, the error
    is at most about :math:`\sqrt{u |x_i|} + u`.

    Equal inputs give equal results, but inputs that differ in one bit get independent errors in that block.

    Weights are rounded to the nearest level of p = 2 instead, so that they do not drift when they are sent again. That
    holds under `local_sgd`, gossip, `sync_params`, `broadcast` and FSDP2's ``weights=``. It does not hold for DiLoCo's
    pseudo-gradients, or in a direct call of a plain mean, which cannot tell weights from gradients.

    The short name ``"sqrt8"`` has no `error_feedback`, and therefore no state.

    Args:
        block: elements per scale; packets are numel + 4 ceil(numel / block) bytes, as for `int8`.
        seed: selects the hash from which the dither comes; it must be the same on all ranks.

    Returns:
        A codec for `compress`; also known as ``"sqrt8"``.

    Raises:
        ValueError: `block` is not positive.

    Source: companding, as in Smith 1957, Instantaneous companding of quantized signals; subtractive dither, as in
    Roberts 1962, Picture coding using pseudo-random noise; the blocks are those of Dettmers et al. 2022, 8-bit
    optimizers via block-wise quantization.

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.sqrt8()
    >>> x = torch.tensor([1000.0, -2.6, 0.001])
    >>> packet = codec.encode(x, pc.codecs.Key(0, "w", 0, 0))
    >>> [f"{value:.3g}" for value in codec.decode(packet, 3, torch.float32)]
    ['1e+03', '-2.74', '0.00101']
    >>> codec.wire_bytes(256)
    260
    """
    return _Sqrt8(block, read_seed("sqrt8", seed))


@dataclass(frozen=True, repr=False)
class _Sqrt8(Dithered):
    name = "sqrt8"
    bits = 8
    scale_dtype = torch.float32
    _layout = SQRT8
    block: int = 256
    seed: int = 0

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        sizes, nearest = rows.abs(), self._nearest
        blocks = Blocks.measure(sizes, self._salt)
        modes = blocks.limit_modes((blocks.span > SQRT8.span_4).int() + (blocks.span > SQRT8.span_8), nearest=nearest)
        tops = round_top(blocks.largest, SQRT8, nearest=nearest)
        phases = blocks.choose_phases(fitted=0.5, nearest=nearest)  # the level of code 127 is then the top
        codes = round_to_codes(sizes.mul_(select_by_mode(modes, SQRT8.units) / to_float(tops)), modes, phases)
        codes.copysign_(rows).masked_fill_(blocks.lack_codes(), 0)
        return to_float(self._build_headers(blocks, tops, modes, phases)), codes

    @functools.cached_property
    def fused_format(self) -> Format | None:
        has_kernel = not self._changes_format_of(_Sqrt8)
        if not has_kernel:
            return None
        return Format(Kind.SQRT8, self._group, self.block, nearest=self._nearest, salt=self._salt)

    def _adapt(self, *, to_weights: bool) -> Codec:
        kind = _NearestSqrt8 if to_weights else _Sqrt8
        return get_variant(kind, self.block, self.seed) if self.is_builtin else self


class _NearestSqrt8(_Sqrt8):
    name = "sqrt8"
    _nearest = True
