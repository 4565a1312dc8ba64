"""Vectorized packing and unpacking of integer codes of 1 to 8 bits."""

from __future__ import annotations

import functools

import torch
from torch import Tensor

from ptcollect.foundation.value import whole_number


def packed_bytes(count: int, bits: int) -> int:
    """Return the size in bytes of a row of codes after `pack`.

    Args:
        count: codes in the row.
        bits: the width of each code, from 1 to 8.

    Returns:
        ``ceil(count * bits / 8)``, plus up to two bytes unless `count` is a multiple of 8 or `bits` a power of two.

    >>> import ptcollect as pc
    >>> pc.codecs.packed_bytes(64, bits=6)
    48
    """
    size = 0
    for width, _ in _split_bit_fields(bits):  # this runs at every hop, and a generator would take twice as long
        size += -(-count * width // 8)
    return size


def pack(codes: Tensor, bits: int) -> Tensor:
    """Pack the lowest `bits` bits of each integer code into bytes.

    A row is zero-padded and split into 8 / bits equal parts. Byte i holds element i of each part, with the first part
    in the lowest bits, so that packing takes only a few vectorized passes. If `bits` is not a power of two, the codes
    are split into fields of 4, 2 and 1 bits, which are packed one after the other, lowest bits first.

    Args:
        codes: int8, ``[..., count]``; each row is packed separately. The tensor may be overwritten.
        bits: how many bits of each code are kept, from 1 to 8.

    Returns:
        uint8, ``[..., packed_bytes(count, bits)]``.

    >>> import torch, ptcollect as pc
    >>> packed = pc.codecs.pack(
    ...     torch.tensor([-2, -1, 0, 1, 1], dtype=torch.int8), bits=2
    ... )
    >>> packed.shape, pc.codecs.unpack(packed, bits=2, count=5)
    (torch.Size([2]), tensor([-2, -1,  0,  1,  1], dtype=torch.int8))
    """
    pieces = _split_bit_fields(bits)
    # Pack the lowest field last, because that overwrites `codes`.
    packed = [_pack_piece(codes >> shift if shift else codes, width) for width, shift in reversed(pieces)]
    return packed[0] if len(packed) == 1 else torch.cat(packed[::-1], -1)


def unpack(packed: Tensor, bits: int, count: int) -> Tensor:
    """Unpack the codes that `pack` has packed.

    Args:
        packed: uint8, ``[..., packed_bytes(count, bits)]``.
        bits: the width of each code, from 1 to 8.
        count: codes in each row.

    Returns:
        int8, ``[..., count]``, sign-extended: 4-bit codes range from -8 to 7. For unsigned codes, use
        ``unpack(...) & (2**bits - 1)``, in a wider dtype if `bits` is 8.

    >>> import torch, ptcollect as pc
    >>> packed = pc.codecs.pack(torch.tensor([5, 0, 7], dtype=torch.int8), bits=3)
    >>> pc.codecs.unpack(packed, bits=3, count=3) & 7
    tensor([5, 0, 7], dtype=torch.int8)
    """
    pieces = _split_bit_fields(bits)
    if len(pieces) == 1:
        return _unpack_piece(packed, bits, count)
    parts = torch.split(packed, [-(-count * width // 8) for width, _ in pieces], -1)
    codes = _unpack_piece(parts[-1], pieces[-1][0], count) << pieces[-1][1]
    for part, (width, shift) in zip(parts, pieces[:-1], strict=False):
        codes |= (_unpack_piece(part, width, count) & ((1 << width) - 1)) << shift
    return codes


def _pack_piece(codes: Tensor, bits: int) -> Tensor:
    """`pack` for a width that divides 8."""
    if bits == 8:
        return codes.view(torch.uint8)
    parts = 8 // bits
    short = -codes.shape[-1] % parts
    if short:
        codes = torch.nn.functional.pad(codes, (0, short))
    first, *others = codes.view(*codes.shape[:-1], parts, -1).unbind(-2)
    packed = first.bitwise_and((1 << bits) - 1)
    for place, part in enumerate(others, 1):
        # The last part's high bits overflow and need no mask.
        part = part if place == parts - 1 else part.bitwise_and_((1 << bits) - 1)
        value = 1 << place * bits
        packed.add_(part, alpha=value if value < 128 else value - 256)  # wrapped to the range of int8
    return packed.view(torch.uint8)


def _unpack_piece(packed: Tensor, bits: int, count: int) -> Tensor:
    """`unpack` for a width that divides 8."""
    if bits == 8:
        return packed.view(torch.int8).clone()  # the caller may overwrite the result, as for other widths
    # Shifted to the top by a multiplication, and down by an arithmetic shift, which carries the sign.
    top = packed.view(torch.int8).unsqueeze(-2) * (_cached_shifts if packed.is_cpu else _shifts)(bits, packed.device)
    return top.bitwise_right_shift_(8 - bits).flatten(-2)[..., :count]


@functools.lru_cache(maxsize=8)
def _split_bit_fields(bits: int) -> tuple[tuple[int, int], ...]:
    """Split a code of `bits` bits into fields whose widths divide 8; return (width, bit offset), lowest first."""
    if whole_number("bits", bits) > 8:
        raise ValueError(f"bits: expected at most 8, got {bits}")
    widths = [width for width in (8, 4, 2, 1) if bits & width]
    return tuple((width, sum(widths[:i])) for i, width in enumerate(widths))


def _shifts(bits: int, device: torch.device) -> Tensor:
    """Return an int8 column of the multipliers that shift each code in a byte to the byte's highest bits."""
    shifts = torch.arange(8 - bits, -1, -bits, device=device)  # a copy from the host would block it
    return (torch.ones_like(shifts) << shifts).to(torch.int8).unsqueeze(1)


_cached_shifts = functools.lru_cache(maxsize=8)(_shifts)  # not on a device, where another stream could read too early
