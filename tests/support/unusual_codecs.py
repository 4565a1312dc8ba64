"""Custom codecs that are right, but unlike the built-in ones. None of them declares `scale_shared_by`."""

from dataclasses import dataclass

import torch

import ptcollect as pc

codec_class = dataclass(frozen=True, repr=False)


def derive(base, **members):
    """Return a new subclass of `base` with `members`. No warning has been issued for it yet."""
    return type(base.__name__, (base,), members)


def divide_rows(rows, scale):
    return rows / scale.clamp(min=1e-37).unsqueeze(1)


@codec_class
class by_largest(pc.codecs.BlockCodec):
    bits, levels, scale_dtype = 8, 127, torch.float32
    block: int = 64

    def quantised(self, rows):
        scale = rows.abs().amax(1) / 127
        return scale, divide_rows(rows, scale).round()


@codec_class
class sparse_ternary(pc.codecs.BlockCodec):
    """Sends the signs of the largest eighth of each block, so copies of an element compete with it."""

    bits, levels = 2, 1
    block: int = 256

    def quantised(self, rows):
        top = rows.abs().topk(max(1, rows.shape[1] // 8), dim=1)
        return top.values.mean(1), torch.zeros_like(rows).scatter_(1, top.indices, 1.0) * rows.sign()


@codec_class
class unguarded_terngrad(pc.codecs.BlockCodec):
    """Raises on a block of zeros."""

    bits, levels, draws = 2, 1, True
    block: int = 256

    def drawn(self, rows, generator):
        scale = rows.abs().amax(1)
        return scale, rows.sign() * torch.bernoulli(rows.abs() / scale.unsqueeze(1), generator=generator)


@codec_class
class qsgd(pc.codecs.BlockCodec):
    bits, levels, scale_dtype, draws = 4, 7, torch.float32, True
    block: int = 32

    def drawn(self, rows, generator):
        scale = rows.norm(dim=1) / 7
        noise = torch.rand(rows.shape, generator=generator, dtype=rows.dtype)
        return scale, (divide_rows(rows, scale) + noise).floor().clamp(-7, 7)


@codec_class
class unsigned(pc.codecs.BlockCodec):
    """Its codes from 8 to 14 are stored as negative ones, and `numbers` masks them."""

    bits, levels, scale_dtype = 4, 7, torch.float32
    block: int = 32

    def quantised(self, rows):
        scale = rows.abs().amax(1) / 7
        return scale, divide_rows(rows, scale).round() + 7

    def numbers(self, codes):
        return (codes & 15) - 7


TABLE = torch.tensor([-6.0, -3.0, -1.5, -0.5, 0.5, 1.5, 3.0, 6.0])


@codec_class
class by_table(pc.codecs.BlockCodec):
    bits, levels, scale_dtype, block = 3, 6, torch.float32, 32

    def quantised(self, rows):
        scale = rows.abs().amax(1) / 6
        return scale, (divide_rows(rows, scale).unsqueeze(2) - TABLE).abs().argmin(2)

    def numbers(self, codes):
        return TABLE[codes.long() & 7]


@codec_class
class by_threshold(pc.codecs.BlockCodec):
    """Ternary weight networks' rule: elements below 0.7 of the mean magnitude become zero."""

    bits, levels, scale_dtype = 2, 1, torch.float32
    block: int = 64

    def quantised(self, rows):
        is_sent = rows.abs() > 0.7 * rows.abs().mean(1, keepdim=True)
        return (rows.abs() * is_sent).sum(1) / is_sent.sum(1).clamp(min=1), rows.sign() * is_sent


@codec_class
class one_bit(pc.codecs.BlockCodec):
    bits, levels = 1, 1
    block: int = 64

    def quantised(self, rows):
        return rows.abs().mean(1), rows < 0

    def numbers(self, codes):
        return 1 + 2 * codes


@codec_class
class half_scales(pc.codecs.BlockCodec):
    """float16 scales are coarse for small gradients, so it clamps its codes."""

    bits, levels, scale_dtype = 8, 127, torch.float16
    block: int = 64

    def quantised(self, rows):
        scale = self.rounded(rows.abs().amax(1) / 127)
        return scale, divide_rows(rows, scale).round().clamp(-127, 127)


@codec_class
class mu_law(pc.codecs.BlockCodec):
    bits, levels, scale_dtype = 8, 255, torch.float32
    block: int = 128

    def quantised(self, rows):
        scale = rows.abs().amax(1) / 255
        return scale, rows.sign() * (divide_rows(rows.abs(), scale).log1p() / 5.5452 * 127).round()

    def numbers(self, codes):
        return codes.sign() * (codes.abs() / 127 * 5.5452).expm1()


@codec_class
class per_tensor(pc.Codec):
    """One scale for all that it gets. Both methods raise on an empty tensor."""

    def wire_bytes(self, numel):
        return 4 + numel

    def encode(self, x, key):
        scale = (x.abs().max() / 127).float().view(1)
        codes = (x / scale.clamp(min=1e-37)).round().to(torch.int8)
        return torch.cat([scale.view(torch.uint8), codes.view(torch.uint8)])

    def decode(self, packet, numel, dtype):
        codes = packet[4:].view(torch.int8).view(numel, -1)
        return (codes * packet[:4].clone().view(torch.float32)).flatten().to(dtype)


@codec_class
class min_max(pc.Codec):
    """An offset and a step for each block."""

    block = 16

    def wire_bytes(self, numel):
        return numel + 8 * -(-numel // self.block)

    def encode(self, x, key):
        packets = []
        for part in x.float().split(self.block):
            low, step = part.min(), (part.max() - part.min()) / 255
            codes = ((part - low) / step.clamp(min=1e-37)).round().to(torch.uint8)
            packets += [torch.stack([low, step]).view(torch.uint8), codes]
        return torch.cat(packets)

    def decode(self, packet, numel, dtype):
        parts = []
        for part in packet.split(self.block + 8):
            low, step = part[:8].clone().view(torch.float32)
            parts.append(low + step * part[8:])
        return torch.cat(parts).to(dtype)
