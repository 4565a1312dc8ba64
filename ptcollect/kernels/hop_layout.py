"""`HopLayout`: the facts about a hop's operands that decide which kernel runs it, and how."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

import torch

from ptcollect.kernels.hop import Format, Hop
from ptcollect.kernels.row import Row, are_addressable

VECTOR = 4
"""Elements per access on a GPU. The codes follow the scales, so no more of them are aligned."""

# Plain tuples, because each hop builds several.
AccessibleRow: TypeAlias = tuple[torch.dtype, torch.device, int, bool]
"""A row's dtype, device and length, and whether it suits vectorized accesses."""
RowLayout: TypeAlias = AccessibleRow | tuple[()]
"""Empty if no kernel can access the row."""
PacketLayout: TypeAlias = tuple[torch.dtype, torch.device, torch.Size, int] | tuple[()]
"""A packet's dtype, device and shape, and its address modulo `2 * VECTOR`; empty if no kernel can access it."""


class HopLayout(NamedTuple):
    """The frozen description of a `Hop`, without its addresses and factors. None stands for an absent operand."""

    form: Format
    x: RowLayout
    carried: RowLayout | None = None
    residual: RowLayout | None = None
    out: RowLayout | None = None
    received: PacketLayout | None = None
    packets: int = 1
    gap: int = 0
    encodes: bool = False
    reads_x: bool = True
    adds_residual: bool = False
    waits: bool = False
    divides: bool = False


def describe_hop(form: Format, hop: Hop, *, encodes: bool, vector: int = VECTOR) -> HopLayout:
    """Return the layout of the operands in `hop`, for the packet format `form` and accesses of `vector` elements."""
    return HopLayout(
        form,
        describe_row(hop.x, vector),
        None if hop.carried is None else describe_row(hop.carried, vector),
        None if hop.residual is None else describe_row(hop.residual, vector),
        None if hop.out is None else describe_row(hop.out, vector),
        None if hop.received is None else describe_packet(hop.received),
        hop._packets,
        hop._gap,
        encodes,
        hop.received is None or hop.keep != 0,
        hop.adds_residual,
        hop._waits,
        hop.divisor != 1,
    )


def describe_row(row: Row, vector: int = VECTOR) -> RowLayout:
    """Return the layout of `row`, for accesses of `vector` elements."""
    segments = row.segments
    is_in_bounds = 0 <= row.start <= segments.bounds[-1] - row.numel
    if segments.addresses is None or not is_in_bounds:
        return ()
    return segments.dtype, segments.device, row.numel, vector == 1 or row.is_aligned(vector)


def describe_new_row(device: torch.device, numel: int) -> RowLayout:
    """Return the layout of a row over a new float32 tensor. A device's allocator aligns it for any access."""
    return torch.float32, device, numel, numel % VECTOR == 0


def describe_new_packet(device: torch.device, size: int) -> PacketLayout:
    """Return the layout of a packet of `size` bytes in a new tensor."""
    return torch.uint8, device, torch.Size([size]), 0


def describe_packet(packet: torch.Tensor) -> PacketLayout:
    """Return the layout of the encoded `packet`."""
    if not are_addressable([packet]):
        return ()
    return packet.dtype, packet.device, packet.shape, packet.data_ptr() % (2 * VECTOR)
