"""Test that a custom reducer can decode slices of an all-gathered byte buffer, at any offset and with any codec."""

from dataclasses import dataclass

import pytest
import torch

import ptcollect as pc
from tests.support.codec_table import CODECS


@pc.reducer
async def gathered_avg(x, comm, *, accumulates=False):
    data = await comm.all_gather(comm.encode(x).data)
    total = torch.zeros_like(x)
    for part in data.chunk(comm.size):
        if accumulates:
            comm.accumulate(pc.Packet(part, len(x)), total)
        else:
            total += comm.decode(pc.Packet(part, len(x)))
    return total / comm.size


@dataclass(frozen=True, repr=False)
class wide_scale(pc.Codec):
    """A codec that sends one float64 scale followed by one byte per element."""

    def wire_bytes(self, numel):
        return 8 + numel

    def encode(self, x, key):
        scale = x.abs().max().double().view(1) / 127
        return torch.cat([scale.view(torch.uint8), (x / scale).round().to(torch.int8).view(torch.uint8)])

    def decode(self, packet, numel, dtype):
        return (packet[8:].view(torch.int8) * packet[:8].view(torch.float64)).to(dtype)


@pytest.mark.parametrize("codec", [*CODECS, wide_scale()], ids=repr)
def test_decoding_all_gathered_payloads_matches_all_gather_avg(codec):
    generator = torch.Generator().manual_seed(0)
    trees = [{f"w{size}": torch.randn(size, generator=generator) for size in (1, 10, 12, 301)} for _ in range(3)]
    expected = pc.simulate(pc.compress(codec)(pc.all_gather_avg()), trees).trees
    for accumulates in (False, True):
        result = pc.simulate(pc.compress(codec)(gathered_avg(accumulates)), trees).trees
        torch.testing.assert_close(result, expected)


def test_an_aligned_slice_is_not_copied():
    @pc.reducer
    async def checks_views(x, comm):
        for part in (await comm.all_gather(comm.encode(x).data)).chunk(comm.size):
            assert comm.decode(pc.Packet(part, len(x))).data_ptr() == part.data_ptr()
        return x

    pc.simulate(checks_views(), [torch.ones(3)] * 3)
