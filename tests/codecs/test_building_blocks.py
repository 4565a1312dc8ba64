"""`BlockCodec`, bit packing and `Key`: the parts of a custom codec."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest
import torch

import ptcollect as pc
from tests.codecs.payloads import C, every_codec, is_random, real, rows
from tests.support import oracle
from tests.support.codec_table import KEY, round_trip

# Building blocks for custom codecs ----------------------------------------------------------------------------------


@pytest.mark.parametrize("bits", range(1, 9))
def test_pack_and_unpack_round_trip_at_every_bit_width(bits):
    for count in (0, 1, 7, 8, 9, 64, 1001):
        codes = torch.randint(-(1 << bits - 1), 1 << bits - 1, (3, count), dtype=torch.int8)
        packed = C.pack(codes.clone(), bits)
        assert packed.dtype == torch.uint8
        assert packed.shape == (3, C.packed_bytes(count, bits))
        assert -(-count * bits // 8) <= packed.shape[1] <= -(-count * bits // 8) + 2
        assert torch.equal(C.unpack(packed, bits, count), codes)
        assert torch.equal(C.unpack(packed[1], bits, count), codes[1])
        wider = codes.clone() | torch.tensor(-128, dtype=torch.int8)  # the higher bits are not packed
        assert bits == 8 or torch.equal(C.pack(wider, bits), packed)


def test_packed_bit_layout_matches_the_documentation():
    assert C.pack(torch.tensor([1, 0, 0, 0, 0, 0, 0, 0, 1], dtype=torch.int8), 1).tolist() == [0b10001, 0]
    assert C.pack(torch.tensor([1, 2, 3, 4], dtype=torch.int8), 4).tolist() == [0x31, 0x42]


@pytest.mark.parametrize("bits", [0, 9, 2.0, True])
def test_invalid_bit_width_raises(bits):
    with pytest.raises(ValueError, match="bits: expected"):
        C.pack(torch.zeros(8, dtype=torch.int8), bits)


@dataclass(frozen=True, repr=False)
class steps(C.BlockCodec):
    """A custom block codec that quantizes to `bits`-bit integers with one scale per block."""

    bits: int = 5
    block: int = 32

    def quantised(self, rows):
        scale = rows.abs().amax(1) / ((1 << self.bits - 1) - 1)
        return scale, (rows / self.rounded(scale).clamp(min=1e-30).unsqueeze(1)).round().to(torch.int8)


@pytest.mark.parametrize("bits", [2, 3, 5, 6, 7])
def test_custom_block_codec_has_bounded_error_and_supports_error_feedback(bits):
    codec, x = steps(bits), real(1003, 8)
    assert codec.wire_bytes(1003) == 32 * 2 + C.packed_bytes(1003, bits)
    error = rows((x - round_trip(codec, x)).double(), 32).abs().amax(1)
    step = rows(x.double(), 32).abs().amax(1) / ((1 << bits - 1) - 1)
    assert (error <= step * (0.5 + (1 << bits) * 2.0**-9)).all()  # the scale is rounded to 8 bits
    inputs = [real(1003, seed) for seed in range(3)]
    run = pc.simulate(pc.chain(pc.error_feedback(), pc.compress(codec), pc.ring_reduce()), inputs)
    residual = sum(state["error_feedback"]["residual"]["<tensor>"] for state in run.states)
    assert torch.allclose(3 * run.trees[0] + residual, sum(inputs), atol=1e-5)


def test_decoder_that_mutates_codes_does_not_corrupt_the_payload():
    @dataclass(frozen=True, repr=False)
    class turned(C.BlockCodec):
        bits = 8
        block: int = 128

        def quantised(self, rows):
            scale = rows.abs().amax(1) / 127
            return scale, (-rows / scale.unsqueeze(1)).round().to(torch.int8)

        def numbers(self, codes):
            return codes.neg_()

    packet = turned().encode(torch.ones(4), KEY)
    assert [turned().decode(packet, 4, torch.float32).round().tolist() for _ in range(2)] == [[1.0] * 4] * 2


# Key: the only source of randomness ---------------------------------------------------------------------------------

OTHER_KEYS = (replace(KEY, step=1), replace(KEY, path="v"), replace(KEY, rank=1), replace(KEY, hop=1))


def test_reducers_in_one_chain_use_independent_random_numbers():
    # With the same draws the second reducer would keep what the first has kept, doubled: a mean of 1.5.
    half = pc.compress(C.randk(0.5, unbiased=True))
    sync = pc.chain(half, pc.all_gather_avg(axis="local"), half, pc.all_gather_avg(axis="node"))
    run = pc.simulate(sync, [torch.ones(100_000)] * 4, axes={"node": 2, "local": 2})
    assert run.trees[0].mean().item() == pytest.approx(1, abs=0.02)  # its standard deviation is 0.003


@every_codec
def test_randomness_comes_from_the_key_alone(codec):
    x = real(200, 3)
    first = oracle.bits(codec.encode(x, KEY))
    assert oracle.bits(codec.encode(x, C.Key(0, "w", 0, 0))) == first
    others = [oracle.bits(codec.encode(x, key)) for key in OTHER_KEYS]
    assert len({first, *others}) == (5 if is_random(codec) else 1)


def test_stochastic_rounding_is_independent_across_blocks():
    # The same 256 numbers in every block: were a draw repeated, blocks would be equal.
    x = real(256, 5).repeat(600)
    rows = round_trip(C.int8(stochastic=True), x).view(600, 256)
    assert len({oracle.bits(row) for row in rows}) == 600
