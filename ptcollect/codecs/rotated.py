"""`rotated`: a Hadamard rotation before quantization, so that outliers do not cost other values their precision."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from operator import attrgetter

import torch
from torch import Tensor

from ptcollect.codecs.arithmetic import get_step
from ptcollect.codecs.codec import Codec, Key, Placing, read_seed
from ptcollect.codecs.names import read
from ptcollect.codecs.stacks import fit_codec
from ptcollect.foundation.caches import cache_tensors
from ptcollect.foundation.value import whole_number


def rotated(codec: str | Codec = "int4", *, block: int = 64, seed: int | None = None) -> Codec:
    r"""Apply an orthonormal rotation to each block before encoding with `codec`, and invert it after decoding.

    .. math:: C'(x) = B^\top C(B x)

    where B is the randomized Hadamard transform. It spreads outliers over the whole block, so that few quantization
    levels suffice, and adds no bytes. A block consists of adjacent elements of one leaf. The summation order is fixed,
    so all ranks decode bitwise identical values.

    Args:
        codec: a codec, or its name, such as ``"int4"`` or ``"int2"``.
        block: elements per block, a power of two; the remainder of a tensor is split into smaller powers of two.
        seed: selects the random signs of B; it must be the same on all ranks. `codec` has its own.

    Returns:
        A codec for `compress`; the name ``"rotated"`` means ``rotated("int4")``.

    Raises:
        ValueError: `block` is not a power of two.

    Source: Ashkboos et al. 2024, QuaRot: outlier-free 4-bit inference in rotated LLMs, section 2; on gradients Jia et
    al. 2024, SDP4Bit: toward 4-bit communication quantization in sharded data parallelism, section 3.3.

    >>> import torch, ptcollect as pc
    >>> x = torch.zeros(64)
    >>> x[3] = 8.0  # an outlier, which would dominate the scale of plain int2
    >>> codec = pc.codecs.rotated("int2")
    >>> packet = codec.encode(x, pc.codecs.Key(0, "w", 0, 0))
    >>> codec.decode(packet, 64, torch.float32).round()[2:5]
    tensor([0., 8., 0.])
    """
    inner = read("rotated(codec)", codec)
    if whole_number("rotated(block=...)", block).bit_count() != 1:
        raise ValueError(f"rotated(block=...): expected a power of two, got {block}")
    return _Rotated(inner, block, seed=read_seed("rotated", seed))


@dataclass(frozen=True, repr=False)
class _Rotated(Placing):
    name = "rotated"
    draws = property(attrgetter("codec.draws"))
    max_encodings = property(attrgetter("codec.max_encodings"))
    needs_feedback = property(attrgetter("codec.needs_feedback"))
    _is_cacheable = property(attrgetter("codec._is_cacheable"))
    _undeclared_blocks = property(attrgetter("codec._undeclared_blocks"))
    _sums_blocks = False
    _piece_unit = 0
    codec: Codec
    block: int = 64
    width: int | None = field(default=None, repr=False)
    """If given, the tensor consists of rows of this width, and each is rotated by itself; see `fit_codec`."""
    seed: int = 0

    @property
    def scale_shared_by(self) -> str | None:  # type: ignore[override]
        """That of the inner codec, except that the rotation combines elements even if they have no scale."""
        return None if self.codec.scale_shared_by == "none" else self.codec.scale_shared_by

    @property
    def _scale_span(self) -> int:
        return math.lcm(self.block, self.codec._scale_span)

    @functools.cached_property
    def _is_resizable(self) -> bool:
        """The rotation adapts to any width, so only the fixed blocks of the inner codec limit the padding."""
        return self.codec._is_resizable or not self.codec._scale_span

    def _confine_scales(self, unit: int) -> Codec:
        inner = self.codec._confine_scales(unit)
        return self if inner is self.codec and unit == self.width else replace(self, codec=inner, width=unit)

    def _fit_rows(self, width: int) -> tuple[Codec, int]:
        inner, width = fit_codec(self.codec, width)
        if self.width is not None and width % self.width:  # `_confine_scales` has set it
            return self._fit_rows(width + -width % self.width)
        return replace(self, codec=inner, width=self.width or width), width

    def _list_sections(self, width: int) -> list[int]:
        return self.codec._list_sections(width)

    def scaled(self, scale: float) -> Codec:
        return replace(self, codec=self.codec.scaled(scale))

    def _adapt(self, *, to_weights: bool) -> Codec:
        inner = self.codec._adapt(to_weights=to_weights)
        return self if inner is self.codec else replace(self, codec=inner)

    def _reseed(self, number: int) -> Codec:
        return replace(self, codec=self.codec._reseed(number))

    def wire_bytes(self, numel: int) -> int:
        return self.codec.wire_bytes(numel)

    def encode(self, x: Tensor, key: Key) -> Tensor:
        return self.codec.encode(_clamp_overflow(self._rotate(x, torch.empty_like(x), back=False), lambda: x), key)

    def accumulate(self, packet: Tensor, into: Tensor, keep: float, alpha: float) -> None:
        if keep != 0 or alpha != 1:
            super().accumulate(packet, into, keep, alpha)
            return
        self.codec.accumulate(packet, into, 0.0, 1.0)
        self._rotate(into, into, back=True)
        _clamp_overflow(into, lambda: self.codec.decode(packet, into.numel(), into.dtype))

    def _rotate(self, x: Tensor, out: Tensor, *, back: bool) -> Tensor:
        """Apply the blockwise rotation to `x`, or its inverse if `back`, writing to `out`, which may be `x`."""
        # Reuse two buffers, because allocation costs more than the additions.
        buffers = x.new_empty(2, max((columns.numel() for columns in self._blocks(x)), default=0))
        for columns, place in zip(self._blocks(x), self._blocks(out), strict=True):
            size = len(columns)
            first, second = (buffer[: columns.numel()].view(columns.shape) for buffer in buffers)
            # Divided by the size at first, so that only the last step can overflow.
            signs = _signs(size, self.seed, x.dtype, x.device).unsqueeze(2)
            before, after = (1 / size, signs * size**0.5) if back else (signs / size, size**0.5)
            torch.mul(_hadamard(torch.mul(columns, before, out=first), second), after, out=place)
        return out

    def _blocks(self, x: Tensor) -> Iterator[Tensor]:
        """Yield `x` as views ``[block, rows, columns]``, with few enough columns to stay in a cache."""
        size, start, width = self.block, 0, self.width or x.numel()
        while start < width:
            count = (width - start) // size
            if count:
                columns = x.view(-1, width)[:, start : start + size * count].view(-1, count, size).permute(2, 0, 1)
                dim = 1 if columns.shape[1] > count else 2
                sections = -(-columns.numel() // get_step(x, _ROOM))
                yield from columns.tensor_split(min(columns.shape[dim], sections), dim)
                start += size * count
            size //= 2


def _clamp_overflow(out: Tensor, get_source: Callable[[], Tensor]) -> Tensor:
    """Clamp `out` to its finite range in place, unless its source, which `get_source` returns, has NaN or Inf."""
    if not out.is_cpu:  # the same without reading a value on the host
        most = torch.finfo(out.dtype).max
        return torch.where(get_source().isfinite().all(), out.clamp(-most, most), out, out=out)
    if not bool(out.sum().isfinite()) and bool(get_source().isfinite().all()):
        most = torch.finfo(out.dtype).max
        out.clamp_(-most, most)
    return out


_ROOM = 1 << 16  # elements processed at a time, so that both scratch buffers stay in the innermost caches


def _hadamard(columns: Tensor, other: Tensor) -> Tensor:
    """Return the unnormalized Hadamard transform of `columns`.

    Its log2(size) passes alternate between `columns` and the scratch buffer `other`, so both may be overwritten.
    """
    size, count, width = len(columns), columns.shape[1:].numel(), 1
    while width < size:
        first, second = columns.view(-1, 2, width * count).unbind(1)
        sums, differences = other.view(-1, 2, width * count).unbind(1)
        torch.add(first, second, out=sums)
        torch.sub(first, second, out=differences)
        columns, other = other, columns
        width *= 2
    return columns


@cache_tensors
def _signs(size: int, seed: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a column of `size` random signs that is the same at all steps and on all ranks."""
    cpu = torch.device("cpu")
    generator = Key(0, "signs", 0, 0).generator(cpu, seed=seed) if seed else torch.Generator(cpu).manual_seed(0)
    bits = torch.randint(0, 2, (size, 1), generator=generator, device=cpu)
    return bits.mul_(2).sub_(1).to(device, dtype)
