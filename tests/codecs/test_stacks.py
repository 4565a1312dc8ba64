"""All rows of a buffer are encoded at once, with the bytes that each row would have alone."""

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
def test_a_stack_is_its_rows(codec, least):
    fitted, width = fit_codec(codec, least)
    rows = torch.randn(3, width)
    packet = fitted.encode(rows.view(-1), KEY)
    alone = [fitted.encode(row, KEY) for row in rows]
    decoded = torch.stack([fitted.decode(each, width, torch.float32) for each in alone])

    assert not isinstance(fitted, RowByRow)
    assert fit_codec(fitted, width)[1] == width >= least
    assert torch.equal(split_packet(fitted, packet, 3, width), torch.cat(alone))
    assert torch.equal(join_packets(fitted, torch.cat(alone), 3, width), packet)
    assert torch.equal(fitted.decode(packet, 3 * width, torch.float32), decoded.view(-1))
    total = sum_packets(fitted, torch.cat(alone), 3, width, torch.float32, 0.25)
    torch.testing.assert_close(total.double(), decoded.double().sum(0) / 4, rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    "name", ["int8", "sqrt8", "sqrt4", "int4", "fp8", "int2", "fp4", "sign", "ternary", "rotated", "topk"]
)
def test_padding_costs_few_bytes_and_no_precision(name):
    codec = C.by_name(name)
    for least in (3000, 33_000, 70_000, 1_000_001):
        fitted, width = fit_codec(codec, least)
        assert fitted.wire_bytes(width) <= 1.065 * codec.wire_bytes(least)
    x = torch.randn(width)
    ours, usual = ((each.decode(each.encode(x, KEY), width, x.dtype) - x).norm() for each in (fitted, codec))
    assert ours < 1.01 * usual


def test_a_block_codec_from_elsewhere_keeps_its_blocks():
    class custom(type(C.int8())):
        pass

    fitted, width = fit_codec(custom(), 77)
    rows = torch.randn(3, 77)
    assert width == 77
    assert torch.equal(fitted.encode(rows.view(-1), KEY), torch.cat([C.int8().encode(row, KEY) for row in rows]))
