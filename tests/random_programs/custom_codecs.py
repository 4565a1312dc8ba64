"""Custom codecs that are right, but unlike the built-in ones. Add one for each assumption of the engine."""

import functools
import math
from dataclasses import dataclass, field

import torch

import ptcollect as pc
from tests.support.copied_stages import copy_stage, leaf_scale


@functools.cache
def declare(kind, sharing):
    """Return a subclass of the codec class `kind` whose `scale_shared_by` is `sharing`."""
    subclass = type(f"{kind.__name__}_by_{sharing}".lower(), (kind,), {"scale_shared_by": sharing})
    return dataclass(frozen=True, repr=False)(subclass)


def divide_by_step(rows, levels):
    """Return the scales that take each row's largest magnitude to `levels`, and the rows in units of them."""
    scale = rows.abs().amax(1) / levels
    return scale, rows / scale.clamp(min=1e-30).unsqueeze(1)


@dataclass(frozen=True, repr=False)
class six_bits(pc.codecs.BlockCodec):
    """Integers from -31 to 31 times a scale."""

    bits = 6
    levels = 31
    block: int = 32

    def quantised(self, rows):
        scale, steps = divide_by_step(rows, self.levels)
        return scale, steps.round()


@dataclass(frozen=True, repr=False)
class named_by_property(six_bits):
    scale_shared_by = "block"

    @property
    def name(self):
        return f"uniform{self.bits}"


@dataclass(frozen=True, repr=False)
class largest_quarter(six_bits):
    """Sends only the largest quarter of each block, so the elements of a block compete with each other."""

    def quantised(self, rows):
        largest = rows.abs().topk(math.ceil(rows.shape[1] / 4), dim=1).indices
        return super().quantised(torch.zeros_like(rows).scatter_(1, largest, rows.gather(1, largest)))


@dataclass(frozen=True, repr=False)
class without_zeros(six_bits):
    """Right only for gradients without a block of zeros, as is a codec that divides by its scale."""

    def quantised(self, rows):
        if not rows.any(1).all():
            raise ZeroDivisionError("the codec got a block of zeros")
        return super().quantised(rows)


@dataclass(frozen=True, repr=False)
class clipped_by_spread(six_bits):
    """Clips a whole block at a multiple of its deviation, so it erases a tiny leaf that is padded with its copies."""

    def quantised(self, rows):
        if rows.shape[1] < self.block:
            return super().quantised(rows)
        limit = 32 * rows.double().std(1, correction=0, keepdim=True)
        return super().quantised(rows.double().clamp(-limit, limit).to(rows.dtype))


@dataclass(frozen=True, repr=False)
class noisy_six_bits(six_bits):
    """Rounds at random. Its generator belongs to one rank, so two ranks get different codes for the same input."""

    generator: torch.Generator = field(default=None, compare=False, repr=False)

    def quantised(self, rows):
        scale, steps = divide_by_step(rows, self.levels)
        return scale, self.round_at_random(steps)

    def round_at_random(self, steps):
        noise = torch.rand(steps.shape, generator=self.generator)
        return (steps + noise).floor().clamp(-self.levels, self.levels)


@dataclass(frozen=True, repr=False)
class qsgd(noisy_six_bits):
    """QSGD with one level. It is unbiased, but its error is several times its input."""

    bits = 2
    levels = 1
    block: int = 256

    def quantised(self, rows):
        norm = rows.norm(dim=1)
        return norm, self.round_at_random(rows / norm.clamp(min=1e-30).unsqueeze(1))


@dataclass(frozen=True, repr=False)
class negated_sqrt4(type(pc.codecs.sqrt4())):
    """Stores the codes of the negated input, so its packets do not mix with those of its base class."""

    def quantised(self, rows):
        return super().quantised(-rows)

    def numbers(self, codes):
        return -super().numbers(codes)


@dataclass(frozen=True, repr=False)
class thresholded_bf16(type(pc.codecs.bf16())):
    """Drops the small elements. Unlike in its base class, the value of an element depends on the others."""

    def encode(self, x, key):
        is_small = x.abs() < x.abs().mean().nan_to_num(posinf=0) / 16
        return super().encode(x.masked_fill(is_small, 0), key)


@dataclass(frozen=True, repr=False)
class unguarded_leaf_scale(leaf_scale):
    """Cannot take an empty tensor, as is true of `max`."""

    def encode(self, x, key):
        if not len(x):
            raise ValueError("the codec got an empty tensor")
        return super().encode(x, key)


@dataclass(frozen=True, repr=False)
class copied_sqrt8(type(copy_stage("sqrt8")())):
    scale_shared_by = "block"


@dataclass(frozen=True, repr=False)
class two_bytes(pc.Codec):
    """The bytes of bfloat16."""

    def wire_bytes(self, numel):
        return 2 * numel

    def encode(self, x, key):
        return x.to(torch.bfloat16).view(torch.uint8)

    def decode(self, packet, numel, dtype):
        return packet.view(torch.bfloat16).to(dtype)
