"""Tests that encoding all rows of a buffer in one call gives the same bytes as encoding each row separately."""

import pytest
import torch

import ptcollect as pc
from ptcollect.codecs.stacks import RowByRow, fit_codec, join_packets, split_packet, sum_packets
from tests.support.codec_table import CODECS, KEY

C = pc.codecs
MORE = (C.int4(7), C.int8(100), C.sign(12), C.topk(0.1, values="int4"), C.topk(0.1, chunk=64, values="sign"))
MORE += (C.topk(0.01, chunk=4096, values="int8"), C.rotated(C.topk(0.3)), C.rotated("bf16"))
DETERMINISTIC = [codec for codec in CODECS + MORE if not codec.draws]


@pytest.mark.parametrize("codec", DETERMINISTIC, ids=repr)
@pytest.mark.parametrize("least", [1, 77, 5000, 140_000])
def test_batched_encoding_matches_encoding_each_row(codec, least):
    stack_codec, width = fit_codec(codec, least)
    rows = torch.randn(3, width)
    packet = stack_codec.encode(rows.view(-1), KEY)
    row_packets = [stack_codec.encode(row, KEY) for row in rows]
    decoded = torch.stack([stack_codec.decode(each, width, torch.float32) for each in row_packets])

    assert not isinstance(stack_codec, RowByRow)
    assert fit_codec(stack_codec, width)[1] == width >= least
    assert torch.equal(split_packet(stack_codec, packet, 3, width), torch.cat(row_packets))
    assert torch.equal(join_packets(stack_codec, torch.cat(row_packets), 3, width), packet)
    assert torch.equal(stack_codec.decode(packet, 3 * width, torch.float32), decoded.view(-1))
    total = sum_packets(stack_codec, torch.cat(row_packets), 3, width, torch.float32, 0.25)
    torch.testing.assert_close(total.double(), decoded.double().sum(0) / 4, rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    "name", ["int8", "sqrt8", "sqrt5", "sqrt4", "int4", "fp8", "int2", "fp4", "sign", "ternary", "rotated", "topk"]
)
def test_padding_costs_few_bytes_and_no_precision(name):
    codec = C.by_name(name)
    for least in (3000, 33_000, 70_000, 1_000_001):
        stack_codec, width = fit_codec(codec, least)
        assert stack_codec.wire_bytes(width) <= 1.065 * codec.wire_bytes(least)
    x = torch.randn(width)
    stack_error, plain_error = (
        (each.decode(each.encode(x, KEY), width, x.dtype) - x).norm() for each in (stack_codec, codec)
    )
    assert stack_error < 1.01 * plain_error


def test_a_block_codec_that_overrides_its_packet_is_encoded_row_by_row():
    class custom(type(C.int8())):
        def encode(self, x, key):
            return super().encode(x, key)

    stack_codec, width = fit_codec(custom(), 77)
    rows = torch.randn(3, 77)
    assert width == 77
    assert torch.equal(stack_codec.encode(rows.view(-1), KEY), torch.cat([C.int8().encode(row, KEY) for row in rows]))
