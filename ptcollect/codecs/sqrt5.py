"""`sqrt5`: dithered 5-bit codes that stand for signed powers, for links on which `sqrt8` is still too slow."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import pad

from ptcollect.codecs.bits import packed_bytes
from ptcollect.codecs.codec import Codec, read_seed
from ptcollect.codecs.dither import get_variant
from ptcollect.codecs.narrow_dither import NarrowDithered
from ptcollect.codecs.sqrt8 import _NearestSqrt8
from ptcollect.kernels.dither_format import SQRT5
from ptcollect.kernels.hop import Format, Kind


def sqrt5(block: int = 32, *, seed: int | None = None) -> Codec:
    """5.5 bits per element, rounded without bias as by `sqrt4`, with codes from -16 to 15 and half of its error.

    It sends 0.34 of the bytes of bfloat16. Zeros stay zero. A block with only one nonzero magnitude, such as a
    scalar's, is rounded to the nearest level, which is within 1.1 %. A 16-bit header is too coarse for weights and
    broadcasts. They are sent as by ``sqrt8(block)``, in 9 bits by default, so ``"sqrt8"`` sends less for them.

    The short name ``"sqrt5"`` has no `error_feedback`, and therefore no state. It is the next step after ``"sqrt8"``
    if the link still limits the step.

    Args:
        block: elements per scale; packets are ceil(numel / 2) + ceil(numel / 8) + 2 ceil(numel / block) bytes. The
            fused kernels need a multiple of 8.
        seed: selects the hash from which the dither comes; it must be the same on all ranks.

    Returns:
        A codec for `compress`; also known as ``"sqrt5"``.

    Raises:
        ValueError: `block` is not positive.

    Source: as for `sqrt4`.

    >>> import torch, ptcollect as pc
    >>> codec = pc.codecs.sqrt5()
    >>> x = torch.tensor([1000.0, -2.6, 0.1])
    >>> packet = codec.encode(x, pc.codecs.Key(0, "w", 0, 0))
    >>> [f"{value:.3g}" for value in codec.decode(packet, 3, torch.float32)]
    ['1.02e+03', '-2.58', '0.098']
    >>> codec.wire_bytes(32)
    22
    """
    return _Sqrt5(block, read_seed("sqrt5", seed))


@dataclass(frozen=True, repr=False)
class _Sqrt5(NarrowDithered):
    name = "sqrt5"
    bits = 5
    _layout = SQRT5
    _row_unit = 16  # 8 codes take 5 bytes, after which the headers of the next packet would be misaligned
    block: int = 32
    seed: int = 0

    def _pack_codes(self, codes: Tensor) -> Tensor:
        # Eight codes fill the lowest five bytes of a 64-bit word.
        fields = pad(codes & 31, (0, -len(codes) % 8)).view(-1, 8).long()
        words = fields.bitwise_left_shift_(torch.arange(0, 40, 5, device=codes.device)).sum(1, keepdim=True)
        return words.view(torch.uint8)[:, :5].reshape(-1)[: packed_bytes(len(codes), 5)]

    def _unpack_codes(self, packed: Tensor, numel: int) -> Tensor:
        rows = pad(packed, (0, -len(packed) % 5)).view(-1, 5)
        words = pad(rows, (0, 3)).view(torch.int64)
        # Each field moves to the top of the word, and an arithmetic shift brings it back with its sign.
        leading = words << torch.arange(59, 19, -5, device=packed.device)
        return leading.bitwise_right_shift_(59).view(-1)[:numel].char()

    @functools.cached_property
    def fused_format(self) -> Format | None:
        has_kernel = self.block % 8 == 0 and not self._changes_format_of(_Sqrt5)
        if not has_kernel:
            return None
        return Format(Kind.SQRT5, self._group, self.block, salt=self._salt)

    def _adapt(self, *, to_weights: bool) -> Codec:
        return get_variant(_Sqrt5ForWeights, self.block, self.seed) if to_weights and self.is_builtin else self


class _Sqrt5ForWeights(_NearestSqrt8):
    """The variant of sqrt5 for weights, which is that of sqrt8.

    The tops of sqrt5 are further apart than its highest levels. So under nearest rounding, a decoded block would get
    another top, and weights would drift. The block size stays, because the leaves are padded to it.
    """

    name = "sqrt8"

    def _adapt(self, *, to_weights: bool) -> Codec:
        return self if to_weights else get_variant(_Sqrt5, self.block, self.seed)
