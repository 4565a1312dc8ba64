"""Tests that the C kernels match the eager PyTorch code bitwise, and never access memory out of bounds."""

import contextlib
from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ptcollect import codecs
from ptcollect.codecs import Hop, Row
from ptcollect.codecs.cast import Cast, GatheringCast
from ptcollect.kernels.cpu import try_select
from ptcollect.kernels.dispatch import try_accumulate, try_hop
from ptcollect.kernels.library import describe_kernels
from ptcollect.kernels.row import Segments
from ptcollect.reducers.averaging import partial_scale
from tests.support.hops import (
    KEY,
    KINDS,
    LARGEST,
    Case,
    assert_matches_eager,
    assert_same_bits,
    cases,
    draw_values,
    kernels_off,
    seeded,
    with_variants,
)

BLOCKS = st.sampled_from([64, 128, 256, 65536, 2**40]) | st.integers(1, 1500)
CODECS = {
    "int8": st.builds(codecs.int8, BLOCKS),
    "sqrt8": with_variants(st.builds(codecs.sqrt8, BLOCKS)),
    "sqrt4": with_variants(st.builds(codecs.sqrt4, st.just(32) | BLOCKS.map(lambda block: block + block % 2))),
    "sqrt5": st.builds(codecs.sqrt5, st.just(32) | BLOCKS.map(lambda block: block + -block % 8)),
    "int4": st.builds(codecs.int4, BLOCKS),
    "sign": st.builds(codecs.sign, BLOCKS),
    "int2": st.builds(codecs.int2, BLOCKS),
    "fp4": st.builds(codecs.fp4, st.sampled_from(["e2m1", "e3m0"]), BLOCKS),
    "bf16": st.sampled_from([codecs.bf16(), Cast(torch.bfloat16)]),
    "fp16": st.sampled_from([codecs.fp16(), codecs.fp16().scaled(1024.0), Cast(torch.float16)]),
}
TOPK = st.builds(
    codecs.topk,
    st.sampled_from([1 / 1000, 1 / 64, 0.03, 0.1, 0.5, 1.0]),
    chunk=st.just(4096) | st.integers(1, 3000),
    values=st.sampled_from([None, "sign", "bf16"]),
)
FLOAT32 = GatheringCast(torch.float32)
HAS_FMA = torch.backends.cpu.get_cpu_capability() != "DEFAULT"
either_way = pytest.mark.parametrize("mode", [contextlib.nullcontext, kernels_off], ids=["fused", "eager"])


@pytest.fixture(autouse=True)
def _enable_kernels(monkeypatch):
    monkeypatch.delenv("PTCOLLECT_KERNELS", raising=False)


@pytest.fixture
def _three_threads():
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    yield
    torch.set_num_threads(before)


def test_the_kernels_are_loaded_and_can_be_turned_off():
    assert describe_kernels() == "fused C kernels"
    with kernels_off():
        assert "PTCOLLECT_KERNELS" in describe_kernels()
        assert try_hop(codecs.int8(), Hop(Row.over(torch.ones(4)))) is None


@pytest.mark.parametrize("name", CODECS)
@seeded(40)
@given(data=st.data())
def test_the_fused_codec_kernel_matches_eager_bitwise(name, data):
    assert_matches_eager(data.draw(cases(CODECS[name])), try_hop)


@pytest.mark.skipif(not HAS_FMA, reason="torch rounds subnormals twice here")
@seeded(100)
@given(cases(st.just(FLOAT32)))
def test_the_fused_float32_kernel_matches_eager_bitwise(case):
    assert_matches_eager(case, try_hop)


@pytest.mark.parametrize("count", [2, 3, 5])
@pytest.mark.parametrize("codec", [*map(codecs.by_name, CODECS), codecs.int4(37), FLOAT32], ids=repr)
def test_summing_packets_in_one_pass_matches_eager_bitwise(codec, count):
    numel, scale = 1027, partial_scale(torch.float32, count)
    for kind in KINDS if codec is not FLOAT32 or HAS_FMA else ["normal"]:
        *terms, last = (codec.encode(draw_values(kind, numel, seed), KEY) for seed in range(count))
        fused, eager = torch.ones(2, 2, numel)
        unread = Row.over(torch.full((numel,), torch.nan))
        hop = Hop(unread, received=last, keep=scale, alpha=scale, divisor=count * scale, _terms=tuple(terms))
        packet = try_hop(codec, replace(hop, out=Row.over(fused[0]), residual=Row.over(fused[1])))
        with kernels_off():
            codec.hop(replace(hop, out=Row.over(eager[0]), residual=Row.over(eager[1])), KEY)
        assert_same_bits([fused, codec.decode(packet, numel, torch.float32)], [eager, eager[0]])


@pytest.mark.parametrize("offset", range(4))
def test_a_long_float32_packet_is_copied_to_unaligned_leaves(offset):
    x = draw_values("normal", 2**19 + 23, 0)
    memory = torch.zeros(len(x) + 8)
    leaves = memory[offset : offset + len(x)].tensor_split([2, 41])
    assert try_accumulate(FLOAT32, x.view(torch.uint8), Row.over(*leaves), torch.float32, 0.0, 1.0)
    assert_same_bits([memory], [torch.nn.functional.pad(x, (offset, 8 - offset))])


@seeded(150)
@given(cases(st.one_of(*CODECS.values(), TOPK)), st.sampled_from([1.0, -0.5, 1 / 3]))
def test_accumulate_matches_eager_bitwise(case, alpha):
    packet = case.codec.encode(draw_values(case.kind, case.numel, case.seed), KEY)
    fused, eager = (draw_values(case.kind, case.numel, case.seed + 1) for _ in range(2))
    case.codec.accumulate(packet, fused, case.keep, alpha)
    with kernels_off():
        case.codec.accumulate(packet, eager, case.keep, alpha)
    assert_same_bits([fused], [eager])


@seeded(150)
@given(TOPK, st.integers(1, 13000), st.sampled_from(KINDS), st.integers(0, 1000))
def test_chunked_topk_matches_eager_bitwise(codec, numel, kind, seed):
    x = draw_values(kind, numel + 1, seed)[1:]
    part = codec.parts(numel)[0]
    assert try_select(x[: part.rows * part.width], part) is not None
    with kernels_off():
        eager = codec.encode(x, KEY)
    assert_same_bits([codec.encode(x, KEY)], [eager])


@pytest.mark.parametrize("codec", [codecs.bf16(), codecs.fp16()], ids=repr)
def test_16_bit_casts_match_torch_at_every_rounding_boundary(codec):
    halves = torch.arange(-(2**15), 2**15, dtype=torch.int16).view(codec.dtype)
    assert_same_bits(
        [codec.decode(codec.encode(halves.float().nan_to_num(0, 0, 0), KEY), 2**16, codec.dtype)],
        [halves.nan_to_num(0, 0, 0)],
    )
    codec.accumulate(halves.view(torch.uint8), decoded := torch.empty(2**16), 0.0, 1.0)
    assert_same_bits([decoded], [halves.float()])
    exact = halves[halves.isfinite()].double().sort().values
    middles = ((exact[1:] + exact[:-1]) / 2).float()
    x = torch.cat([middles, middles.nextafter(middles * 2), middles.nextafter(middles * 0)])
    assert_same_bits([codec.encode(x, KEY)], [x.to(codec.dtype)])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("codec", [codecs.int2(), codecs.fp4(), codecs.fp4("e3m0")], ids=repr)
def test_default_blocks_with_bfloat16_scales_match_eager_bitwise(codec, kind):
    assert_matches_eager(Case(codec, 5001, kind, cuts=(700,)), try_hop)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("make", [codecs.sqrt8, codecs.sqrt5, codecs.sqrt4])
def test_tiles_of_many_tiny_dithered_blocks_match_eager_bitwise(make, kind):
    assert_matches_eager(Case(make(8 if make is codecs.sqrt5 else 2), 1501, kind, cuts=(700,)), try_hop)


def test_a_block_of_sqrt4_whose_weighted_distances_wrap_to_zero_keeps_its_hashed_phase():
    """The kernel looks for blocks with one magnitude only where that sum is 0. Here it is 2**30 + 3 * 2**30."""
    x = torch.tensor([2.0**-64, 2.0**-64, *[2.0**64] * 30]) * 1.1
    with kernels_off():
        eager = codecs.sqrt4().encode(x, KEY)
    assert_same_bits([try_hop(codecs.sqrt4(), Hop(Row.over(x)))], [eager])


@pytest.mark.parametrize("form", ["e2m1", "e3m0"])
@pytest.mark.parametrize("scale", [12.0, 1.0, 1.003, 0.9e-35, 1.1e-35, 2.0**100, LARGEST])
def test_fp4_rounds_like_the_eager_code_around_every_tie(form, scale):
    ties = (torch.arange(-384, 385, dtype=torch.float64) / 384 * scale).float()
    x = torch.cat([ties, ties.nextafter(ties * 0), ties[1:-1].nextafter(ties[1:-1] * 2)])
    codec = codecs.fp4(form, len(x))
    with kernels_off():
        eager = codec.encode(x, KEY)
    assert_same_bits([try_hop(codec, Hop(Row.over(x)))], [eager])


def test_int2_kernel_sums_in_the_same_order_as_the_eager_code():
    # The last element of each block is at the threshold, so the last bit of the sum decides its code.
    rows = draw_values("normal", 128 * 500, 0).view(-1, 128)
    rows[:, -1] = rows[:, :-1].double().abs().sum(1) * 1.25 / (128 - 1.25)
    with kernels_off():
        eager = codecs.int2().encode(rows.view(-1), KEY)
    assert_same_bits([try_hop(codecs.int2(), Hop(Row.over(rows)))], [eager])


@pytest.mark.usefixtures("_three_threads")
@pytest.mark.parametrize(
    "codec",
    [codecs.int8(), codecs.int4(37), codecs.sign(), codecs.int2(), codecs.fp4(block=37), codecs.fp16()],
    ids=repr,
)
def test_multithreaded_kernels_on_large_inputs_match_eager_bitwise(codec):
    assert_matches_eager(Case(codec, 3 * 2**19 + 1235, cuts=(5, 2**19, 2**20 + 3)), try_hop)


@pytest.mark.usefixtures("_three_threads")
def test_multithreaded_topk_selects_the_same_elements_as_eager():
    codec, x = codecs.topk(1 / 64, chunk=4096), draw_values("normal", 3 * 2**19 + 77, 0)
    with kernels_off():
        eager = codec.decode(codec.encode(x, KEY), len(x), x.dtype)
    assert_same_bits([codec.decode(codec.encode(x, KEY), len(x), x.dtype)], [eager])


@either_way
@pytest.mark.parametrize("codec", [*map(codecs.by_name, [*CODECS, "topk"]), codecs.topk(0.1, chunk=50)], ids=repr)
@pytest.mark.parametrize("excess", [-4, 4])
def test_a_packet_of_the_wrong_size_is_an_error(codec, excess, mode):
    packet, into = torch.zeros(codec.wire_bytes(300) + excess, dtype=torch.uint8), torch.ones(300)
    with mode():
        with pytest.raises(
            ValueError, match=rf"an encoded payload of {codec.wire_bytes(300)} .* got \({len(packet)},\)"
        ):
            codec.accumulate(packet, into, 0.0, 1.0)
        with pytest.raises(ValueError, match="expected an encoded payload"):
            codec.hop(Hop(Row.over(into), received=packet, out=Row.over(into)), KEY)
    assert into.eq(1).all()


@either_way
@pytest.mark.parametrize("name", ["carried", "residual", "out"])
def test_an_operand_with_too_few_elements_raises(name, mode):
    with mode(), pytest.raises(ValueError, match=rf"Hop\({name}=...\): expected 9 elements, got 8"):
        codecs.int8().hop(Hop(Row.over(torch.ones(9)), **{name: Row.over(torch.ones(8))}), KEY)


@either_way
def test_an_index_out_of_range_is_an_error(mode):
    codec = codecs.topk(0.01, chunk=100)
    packet = codec.encode(torch.arange(100.0), KEY)
    packet[:2] = 255  # the low bits of index 99
    with mode(), pytest.raises(ValueError, match="expected indices below 100, got 127"):
        codec.decode(packet, 100, torch.float32)


@seeded(100)
@given(TOPK, st.integers(1, 5000), st.integers(0, 200), st.integers(1, 255))
def test_a_damaged_topk_packet_decodes_or_fails_as_in_eager(codec, numel, position, damage):
    packet, outcomes = codec.encode(draw_values("normal", numel, 0), KEY), []
    packet[position % len(packet)] ^= damage
    for mode in (contextlib.nullcontext, kernels_off):
        try:
            with mode():
                outcomes.append(codec.decode(packet, numel, torch.float32).nan_to_num().tolist())
        except ValueError as error:
            outcomes.append(str(error))
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize(
    "tensors",
    [
        [torch.ones(8)[::2]],
        [torch.ones(1).expand(4)],
        [torch.ones(4, dtype=torch.float16)],
        [torch.ones(4, device="meta")],
        [torch.ones(2), torch.ones(2, dtype=torch.bfloat16)],
        [torch.ones(3), torch.ones(1, dtype=torch.complex64).conj().imag],
    ],
    ids=["strided", "expanded", "float16", "meta", "mixed", "negated"],
)
def test_unsupported_layouts_dtypes_and_devices_are_never_passed_to_a_kernel(tensors):
    codec, odd, plain = codecs.int8(), Row(Segments(tensors), 0, 4), Row.over(torch.ones(4))
    assert try_hop(codec, Hop(odd)) is None
    assert try_hop(codec, Hop(plain, out=odd)) is None
