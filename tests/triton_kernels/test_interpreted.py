"""Test that the Triton kernels match the eager code bitwise. `make test-triton` runs this with TRITON_INTERPRET=1."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ptcollect import codecs
from ptcollect.codecs import Hop, Row
from ptcollect.codecs.cast import Cast
from ptcollect.codecs.stacks import fit_codec
from ptcollect.kernels import gpu
from ptcollect.kernels.dispatch import run_eagerly
from ptcollect.kernels.self_check import passes_check, passes_sum_check
from tests.codecs import test_sqrt4, test_sqrt5, test_sqrt8
from tests.support.hops import KEY, Case, assert_matches_eager, cases, find_variant, seeded, with_variants

BLOCKS = st.sampled_from([64, 256]) | st.integers(1, 3000)
CODECS = {
    "int8": st.builds(codecs.int8, BLOCKS),
    "sqrt8": with_variants(st.builds(codecs.sqrt8, BLOCKS)),
    "sqrt4": with_variants(st.builds(codecs.sqrt4, st.just(32) | BLOCKS.map(lambda block: block + block % 2))),
    "sqrt5": st.builds(codecs.sqrt5, st.just(32) | BLOCKS.map(lambda block: block + -block % 8)),
    "int4": st.builds(codecs.int4, BLOCKS),
    "bf16": st.sampled_from([codecs.bf16(), Cast(torch.bfloat16)]),
    "fp16": st.sampled_from([codecs.fp16(), codecs.fp16().scaled(1024.0), Cast(torch.float16)]),
}
DITHERED = [codecs.sqrt8, codecs.sqrt5, codecs.sqrt4]
QUANTIZERS = [*(make() for make in DITHERED), codecs.int8(), codecs.int4(), codecs.int8(100), codecs.int4(3000)]


@pytest.fixture(autouse=True)
def _allow_overflow():
    with np.errstate(all="ignore"):  # the interpreter computes in numpy
        yield


def run_triton(codec, hop):
    packet = torch.empty(codec.wire_bytes(hop.x.numel), dtype=torch.uint8)
    gpu.run_hop(codec.fused_format, hop, packet)
    return packet


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize("aligned", [False, True])
@seeded(25)
@given(data=st.data())
def test_fused_codec_kernel_matches_eager_bitwise(name, aligned, data):
    case = data.draw(cases(CODECS[name], 3000))
    if aligned:
        case = replace(case, numel=case.numel + -case.numel % 8, offset=4 * case.offset, grain=4)
    assert_matches_eager(case, run_triton)


@pytest.mark.parametrize("make", DITHERED)
def test_a_seed_reaches_the_dither(make):
    x = torch.arange(700.0).sin()
    packets = [run_triton(make(seed=seed), Hop(Row.over(x), x.dtype)) for seed in (0, 7)]
    assert not torch.equal(*packets)
    assert torch.equal(packets[1], run_eagerly(make(seed=7), Hop(Row.over(x), x.dtype), encodes=True))


@pytest.mark.parametrize(
    ("change", "vectorized"),
    [
        ({}, True),
        ({"codec": codecs.int4(100)}, True),
        ({"codec": codecs.int8(), "numel": 1204}, True),
        ({"numel": 1204}, False),  # the high nibbles begin at element 602
        ({"codec": codecs.int8(), "numel": 1202}, False),
        ({"codec": codecs.int4(66)}, False),
        ({"offset": 2}, False),
        ({"grain": 2, "cuts": ()}, False),
    ],
    ids=str,
)
def test_kernel_is_vectorized_only_for_aligned_operands(change, vectorized):
    case = replace(Case(codecs.int4(), 1200, cuts=(300, 1100), offset=4, grain=4), **change)
    assert find_variant(case.codec.fused_format, case.build()[0], encodes=True).vectorized == vectorized
    assert_matches_eager(case, run_triton)


def test_misaligned_tensor_disables_vectorization_only_for_slices_that_use_it():
    def is_vectorized(row, packet=None):
        return find_variant(codecs.bf16().fused_format, Hop(row, received=packet), encodes=True).vectorized

    row = Row.over(torch.ones(8), torch.ones(9)[1:], torch.ones(10), torch.ones(6))
    assert [is_vectorized(row[at : at + 8]) for at in range(0, 24, 4)] == [True, False, False, False, True, False]
    assert not is_vectorized(row[:8], torch.zeros(20, dtype=torch.uint8)[4:])


@pytest.mark.parametrize(("block", "rest", "grain"), [(37, 1235, 1), (36, 1240, 4)])
def test_int4_packing_across_several_groups_matches_eager(block, rest, grain, monkeypatch):
    monkeypatch.setattr(gpu, "TILE", 2**17)  # the interpreter is slow per tile
    assert_matches_eager(Case(codecs.int4(block), 2**19 + rest, cuts=(5, 2**19), grain=grain), run_triton)


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize(("encodes", "keep", "grain"), [(True, 0.5, 4), (False, 0.5, 1), (False, 0.0, 4)])
def test_kernel_self_check_at_first_use_passes(name, encodes, keep, grain):
    codec = codecs.by_name(name)
    hop, _ = Case(codec, 8, keep=keep, carried=encodes, residual="added" if encodes else None, grain=grain).build()
    variant = find_variant(codec.fused_format, hop, encodes=encodes)
    assert passes_check(codec.fused_format, variant, torch.device("cpu"), partial(run_eagerly, codec))


@pytest.mark.parametrize("name", ["int8", "sqrt4"])
@pytest.mark.parametrize("encodes", [True, False])
def test_kernel_self_check_passes_for_residuals_that_wait(name, encodes):
    codec = codecs.by_name(name)
    hop, _ = Case(codec, 8, received=False, waits=True, grain=4).build()
    variant = find_variant(codec.fused_format, hop, encodes=encodes)
    assert variant.waits
    assert passes_check(codec.fused_format, variant, torch.device("cpu"), partial(run_eagerly, codec))


@pytest.mark.parametrize("codec", [*QUANTIZERS, codecs.bf16(), codecs.fp16()], ids=repr)
@pytest.mark.parametrize("least", [3, 1500, 9001])
def test_fused_payload_sum_equals_decoding_and_adding_in_order(codec, least):
    codec, width = fit_codec(codec, least + -least % 8)
    packets = [codec.encode(row, KEY) for row in torch.randn(5, width)]
    total = torch.empty(width)
    assert gpu.can_sum(codec.fused_format, torch.cat(packets), width)
    gpu.sum_packets(codec.fused_format, torch.cat(packets), total, 0.125)
    assert torch.equal(total, sum(codec.decode(packet, width, torch.float32) / 8 for packet in packets))


@pytest.mark.parametrize("codec", QUANTIZERS, ids=repr)
@pytest.mark.parametrize(("dtype", "cut", "gap"), [(torch.float32, 1000, 12), (torch.bfloat16, 7, 0)])
def test_stacked_payloads_are_encoded_summed_and_decoded_in_place(codec, dtype, cut, gap):
    codec, width = fit_codec(codec, 1250)  # each row ends within a tile
    form, rows = codec.fused_format, torch.randn(3, width).to(dtype)
    packets = [codec.encode(row.float(), KEY) for row in rows]
    decoded = torch.stack([codec.decode(each, width, torch.float32) for each in packets])
    expected = torch.nn.functional.pad(torch.stack(packets), (0, gap), value=99).view(-1)

    stack = torch.full_like(expected, 99)
    gpu.run_hop(form, Hop(Row.over(*rows.view(-1).tensor_split([cut])), _packets=3, _gap=gap), stack)
    assert torch.equal(stack, expected)

    total = torch.empty(width)
    gpu.sum_packets(form, stack, total, 1.0, gap)
    assert torch.equal(total, sum(decoded))

    out = Row.over(torch.empty(cut, dtype=dtype), torch.empty(3 * width - cut, dtype=dtype))
    hop = Hop(out, received=stack, keep=0.0, out=out, _packets=3, _gap=gap)
    gpu.run_hop(form, hop, None)
    assert torch.equal(out.read(), decoded.view(-1).to(dtype))
    variant = find_variant(form, hop, encodes=False)
    assert passes_check(form, variant, torch.device("cpu"), partial(run_eagerly, codec))


@pytest.mark.parametrize("name", CODECS)
def test_kernel_self_checks_pass_for_codecs_adapted_to_a_chunk_size(name):
    codec, width = fit_codec(codecs.by_name(name), 70_000)
    reference, device = partial(run_eagerly, codec), torch.device("cpu")
    assert passes_sum_check(codec.fused_format, device, reference)
    x = Row.over(torch.ones(width))
    for hop, encodes in ((Hop(x, residual=x), True), (Hop(x, carried=x, divisor=8.0, out=x), False)):
        variant = find_variant(codec.fused_format, hop, encodes=encodes)
        assert passes_check(codec.fused_format, variant, device, reference)


@pytest.mark.parametrize(("make", "tests"), list(zip(DITHERED, [test_sqrt8, test_sqrt5, test_sqrt4], strict=True)))
def test_sqrt_codecs_match_eager_at_every_quantization_boundary(make, tests):
    x = tests.list_boundaries()
    codec = make(len(x))
    assert torch.equal(run_triton(codec, Hop(Row.over(x))), run_eagerly(codec, Hop(Row.over(x)), encodes=True))
