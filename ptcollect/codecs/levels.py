"""The low-bit quantization codecs `int2` and `fp4`, which send one bfloat16 scale per block."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from ptcollect.codecs.blocks import BlockCodec
from ptcollect.codecs.codec import Codec, sum_rows_in_order
from ptcollect.codecs.sign import fold_rows
from ptcollect.foundation.leaves.dtypes import make_divisor
from ptcollect.kernels.hop import Format, Kind


def int2(block: int = 128) -> Codec:
    r"""2 bits per element: -3, -1, 1 or 3 times a scale per block, the optimal uniform levels for Gaussian values.

    .. math:: C(x)_i = s \, \text{sign}(x_i) \, (1 + 2 \, [\, |x_i| > \tau \,]), \qquad
        \tau = \tfrac54 \, \text{mean} |x|

    where s is a least-squares fit, so the error norm never exceeds the input norm. Gaussian values keep 88 % of their
    energy, and gradients with a few outliers about half: wrap the codec in `rotated`, and use `error_feedback`.

    Args:
        block: elements per scale; packets are ceil(numel / 4) + 2 ceil(numel / block) bytes.

    Returns:
        A codec for `compress`; also known as ``"int2"``.

    Raises:
        ValueError: `block` is not positive.

    Source: Max 1960, Quantizing for minimum distortion, table II (equally spaced levels).

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.int2()
    >>> packet = codec.encode(
    ...     torch.tensor([1.0, -3.0, 1.0, -1.0]), pc.codecs.Key(0, "w", 0, 0)
    ... )
    >>> codec.decode(packet, 4, torch.float32), codec.wire_bytes(4)
    (tensor([ 1., -3.,  1., -1.]), 3)
    """
    return Int2(block)


def fp4(form: str = "e2m1", block: int = 128) -> Codec:
    r"""4 bits per element: a 4-bit float times one bfloat16 scale per block.

    .. math:: C(x)_i = s \, \text{sign}(x_i) \, \text{nearest}_{v \in V} \Big( v, \frac{|x_i|}{s} \Big), \qquad
        s = \max_{j \in \text{block}} |x_j|

    where V holds the magnitudes 0, 1/12, 1/6, 1/4, 1/3, 1/2, 2/3 and 1 for ``"e2m1"`` (2 exponent bits and 1 mantissa
    bit, the hardware format), or 0 and the powers of two from 1/64 to 1 for ``"e3m0"``. On gradients, ``"e2m1"`` has a
    smaller error than `int4` and smaller packets.

    Args:
        form: ``"e2m1"`` or ``"e3m0"``.
        block: elements per scale; packets are ceil(numel / 2) + 2 ceil(numel / block) bytes.

    Returns:
        A codec for `compress`; also known as ``"fp4"``.

    Raises:
        ValueError: `form` is unknown, or `block` is not positive.

    Source: Rouhani et al. 2023, Microscaling data formats for deep learning, table 1; Douillard et al. 2025, Streaming
    DiLoCo with overlapping communication, section 2.3 (e3m0).

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.fp4()
    >>> packet = codec.encode(
    ...     torch.tensor([6.0, -1.4, 0.6]), pc.codecs.Key(0, "w", 0, 0)
    ... )
    >>> codec.decode(packet, 3, torch.float32), codec.wire_bytes(3)
    (tensor([ 6.0000, -1.5000,  0.5000]), 4)
    """
    if form not in ("e2m1", "e3m0"):
        raise ValueError(f'fp4(form): expected "e2m1" or "e3m0", got {form!r}')
    return _Fp4(form, block)


@dataclass(frozen=True, repr=False)
class Int2(BlockCodec):
    """The 2-bit block codec that `int2` returns."""

    name = "int2"
    bits = 2
    levels = 3
    block: int = 128
    ratio: float = 3.0
    """The larger level in units of the smaller one."""
    threshold: float = 1.25
    """The magnitude above which the larger level is used, in units of the block's mean magnitude."""

    @functools.cached_property
    def fused_format(self) -> Format | None:
        return Format(Kind.INT2, self._group, self.block) if self == Int2(self.block) else None

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        size = rows.abs()
        folds = rows.is_cpu and self.fused_format is not None  # the kernel's order; that of sum() depends on the CPU
        sums = fold_rows(size.clone()) if folds else sum_rows_in_order(size)
        mean = (sums / make_divisor(rows.shape[1], rows)).unsqueeze(1)
        large = torch.gt(size, self.threshold * mean, out=torch.empty_like(size))
        # By least squares, with levels 1 and r: sum(size * level) / sum(level**2).
        count = large.sum(1) if rows.shape[1] <= 2**24 else large.count_nonzero(1).to(rows.dtype)  # exact in any order
        squares = count * (self.ratio**2 - 1) + rows.shape[1]
        scale = ((fold_rows if folds else sum_rows_in_order)(size.mul_(large)) * (self.ratio - 1) + sums) / squares
        return scale, large.add_(0.5).copysign_(rows).sub_(0.5)  # 0 and 1 are the levels, -1 and -2 those below zero

    def numbers(self, codes: Tensor) -> Tensor:
        numbers = codes.to(torch.float32).mul_(2).add_(1)  # -3, -1, 1 or 3
        less = (3 - self.ratio) / 2
        return numbers.mul_(1 - less).add_(numbers.sign(), alpha=less) if less else numbers


@dataclass(frozen=True, repr=False)
class _Fp4(BlockCodec):
    name = "fp4"
    bits = 4
    _keeps_zeros = True
    form: str = "e2m1"
    block: int = 128

    @property
    def unit(self) -> float:  # type: ignore[override]
        """The constant factor of decoded values: 1/12 for e2m1, which makes its levels integers, and 1 for e3m0."""
        return 1 / 12 if self.form == "e2m1" else 1

    @functools.cached_property
    def fused_format(self) -> Format | None:
        return Format(Kind[self.form.upper()], self._group, self.block) if type(self) is _Fp4 else None

    def quantised(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        scale = self.rounded(rows.abs().amax(1))
        # Blocks with a tiny scale become zeros: their quantization steps would have too little precision.
        divisor = torch.where(scale < 1e-35, torch.inf, scale).unsqueeze(1)
        if self.form == "e2m1":
            # Codes rise by 1 for each 1/12, from 4/12 on for each 1/6, and from 8/12 on for each 1/3. That is computed
            # as a sum of clamped linear functions.
            steps = rows / divisor.mul_(1 / 12)
            codes = steps.clamp(-4, 4).mul_(2).add_(steps.clamp(-8, 8)).add_(steps).mul_(0.25).round_()
            return scale, codes
        size = rows.abs().div_(divisor).clamp_(max=1.0)
        # 2**(code - 7); the exponent of two thirds of a number is that of the nearest power below.
        codes = torch.frexp(size / make_divisor(1.5, size)).exponent.add(7).clamp_(min=1).mul_(size >= 2.0**-7)
        return scale, torch.copysign(codes, rows)

    def numbers(self, codes: Tensor) -> Tensor:
        if self.form == "e2m1":  # steps of 1, from 4 on of 2, and from 6 on of 4
            return (codes * 4).sub_(codes.clamp(-4, 4)).sub_(codes.clamp(-6, 6), alpha=2)
        size = torch.exp2(codes.abs().to(torch.float32) - 7).mul_(codes != 0)
        return size.copysign_(codes)
