"""Pads the leaves of a message, so that no two of them share a block of a quantizer, and with it a scale.

Gradients of adjacent leaves can differ by orders of magnitude, and the smaller would be rounded to zero. So every leaf
begins at a multiple of a *unit*, the codec's blocks divide that unit, and reducers cut the message only between units.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from ptcollect.codecs.blocks import BlockCodec
from ptcollect.codecs.codec import Codec
from ptcollect.codecs.rotated import _Rotated
from ptcollect.codecs.stacks import fit_codec, has_builtin_blocks

_MIN_UNIT = 8  # elements; their codes fill whole bytes


@dataclass(frozen=True)
class Padding:
    """Where the leaves of a message lie. Sizes count real elements."""

    unit: int
    sizes: tuple[int, ...]
    gaps: tuple[int, ...]
    """The elements after each leaf that complete its last unit."""
    end: int
    """The zeros after those, which make the message divisible."""
    repeats: bool
    """Whether a gap repeats the end of its leaf. Zeros would shrink a scale that is a mean over the block."""

    @functools.cached_property
    def numel(self) -> int:
        """The length of the message."""
        return sum(self.sizes) + sum(self.gaps) + self.end

    @functools.cached_property
    def starts(self) -> tuple[int, ...]:
        """The position of each leaf."""
        return tuple(itertools.accumulate(map(sum, zip(self.sizes[:-1], self.gaps, strict=False)), initial=0))

    @functools.cached_property
    def zeros(self) -> tuple[int, ...]:
        """All elements between each leaf and the next one, or the end."""
        return (*self.gaps[:-1], self.gaps[-1] + self.end)

    @functools.cached_property
    def lengths(self) -> list[int]:
        """The lengths of the leaves and of the padding between them, in order."""
        return [length for pair in zip(self.sizes, self.zeros, strict=True) for length in pair if length]

    @functools.cached_property
    def indices(self) -> tuple[int, ...]:
        """The index of each leaf in `lengths`."""
        return tuple(itertools.accumulate([2 if size else 1 for size in self.zeros[:-1]], initial=0))

    def extend(self, numel: int) -> Padding:
        """Return the same with zeros up to `numel` elements."""
        return self if numel == self.numel else replace(self, end=self.end + numel - self.numel)

    def split(self, message: Tensor) -> list[Tensor]:
        """Return a view of each leaf in `message`, whose last dim is padded."""
        parts = message.split_with_sizes(self.lengths, -1)
        return [parts[index] for index in self.indices]

    def interleave(self, leaves: Sequence[Tensor], rows: int) -> list[Tensor]:
        """Return `leaves` and the matrices of zeros between them, each with so many `rows`."""
        if not any(self.zeros):
            return list(leaves)
        flat = leaves[0].new_zeros(rows * sum(self.zeros))
        zeros = flat.split_with_sizes([rows * size for size in self.zeros])
        parts = []
        for leaf, gap in zip(leaves, zeros, strict=True):
            parts += [leaf, gap.view(rows, -1)] if gap.numel() else [leaf]
        return parts

    def fill_gaps(self, message: Tensor) -> Tensor:
        """Complete `message` in place, if its gaps are not to hold zeros, and return it."""
        for start, size, gap in zip(self.starts, self.sizes, self.gaps, strict=True) if self.repeats else ():
            if gap:
                stop = start + size
                message[..., stop : stop + gap] = repeat_tail(message[..., stop - size % self.unit : stop], gap)
        return message


def repeat_tail(tail: Tensor, numel: int) -> Tensor:
    """Return `numel` elements that repeat `tail` along its last dim."""
    return torch.tile(tail, (-(-numel // tail.shape[-1]),))[..., :numel]


def plan_padding(codecs: Sequence[Codec | None], sizes: Sequence[int], parts: int = 1) -> Padding | None:
    """Return the padding with the fewest bytes, or None if no two leaves can share a scale as they are.

    Args:
        codecs: those that will encode the message or parts of it; the last one is for the slowest link.
        sizes: the real elements in each leaf; none is 0.
        parts: the number of equal parts into which the message may be cut.
    """
    quantizers = tuple([codec for codec in codecs if codec is not None and _measure_span(codec)])
    return _plan_padding(quantizers, tuple(sizes), parts) if quantizers and len(sizes) > 1 else None


@functools.lru_cache(maxsize=4096)
def _plan_padding(codecs: tuple[Codec, ...], sizes: tuple[int, ...], parts: int) -> Padding | None:
    repeats = any(isinstance(codec, BlockCodec) and codec._sums_blocks for codec in codecs)
    units = [math.lcm(2, *map(_measure_span, codecs))]  # even, because a complex element is two real ones
    while units[-1] % (2 * _MIN_UNIT) == 0:
        units.append(units[-1] // 2)
    candidates = []
    for unit in units:
        gaps = tuple([-size % unit for size in sizes])
        candidates.append(Padding(unit, sizes, gaps, -(sum(sizes) + sum(gaps)) % (parts * unit), repeats))
    best = min(candidates, key=lambda each: confine_codec(codecs[-1], each.unit).wire_bytes(each.numel))
    is_needed = any(best.zeros) or any(confine_codec(codec, best.unit) != codec for codec in codecs)
    return best if is_needed else None


def fit_row(codec: Codec, sizes: Sequence[int]) -> tuple[Codec, Padding]:
    """Return the variant of `codec` for rows with leaves of these `sizes`, as `fit_codec` does, and their padding."""
    if (padding := plan_padding([codec], sizes)) is None:
        padding = Padding(1, tuple(sizes), (0,) * len(sizes), 0, repeats=False)
    else:
        codec = confine_codec(codec, padding.unit)
    codec, width = fit_codec(codec, padding.numel)
    return codec, padding.extend(width)


def confine_codec(codec: Codec, unit: int) -> Codec:
    """Return the variant of `codec` that encodes every `unit` elements independently."""
    return _confine_codec(codec, unit) if _measure_span(codec) else codec


@functools.lru_cache(maxsize=256)
def _confine_codec(codec: Codec, unit: int) -> Codec:
    if isinstance(codec, _Rotated):
        return replace(codec, codec=_confine_codec(codec.codec, unit), width=unit)
    block = math.gcd(_measure_span(codec), unit)
    return codec if block == _measure_span(codec) else replace(codec, block=block)  # type: ignore[call-arg]


def _measure_span(codec: Codec) -> int:
    """Return how many adjacent elements a built-in quantizer treats together; 0 for any other codec."""
    if isinstance(codec, _Rotated):
        return math.lcm(codec.block, _measure_span(codec.codec))
    return codec.block if isinstance(codec, BlockCodec) and has_builtin_blocks(codec) else 0
