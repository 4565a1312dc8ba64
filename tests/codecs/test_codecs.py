"""Tests of properties that all codecs share: payload size, purity, extreme values and invalid options."""

from __future__ import annotations

import copy
import math
import pickle
import re

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.codecs.payloads import F32, LONG, SUB, C, every_codec, loss, real, rows
from tests.support import oracle
from tests.support.codec_table import CODECS, KEY, SIZES, round_trip

# Every codec --------------------------------------------------------------------------------------------------------


def test_every_registered_codec_has_a_test_case():
    fix = "append a row for each new codec to SIZES in tests/support/codec_table.py"
    assert {codec.name for codec in CODECS} == pc.Codec.known.keys(), fix


@every_codec
def test_payload_size_equals_wire_bytes(codec):
    assert codec.wire_bytes(0) == 0
    assert tuple(codec.wire_bytes(numel) for numel in (1, 9, 1000, 65537)) == SIZES[codec]
    for numel in (0, 1, 2, 3, 7, 8, 9, 31, 64, 65, 255, 256, 257, 1000, 65535, 65536, 65537, 200_003):
        for dtype in (torch.float32, torch.float64):
            x = real(numel, dtype=dtype)
            packet = codec.encode(x, KEY)
            assert packet.dtype == torch.uint8
            assert packet.shape == (codec.wire_bytes(numel),)
            decoded = codec.decode(packet, numel, dtype)
            assert decoded.dtype == dtype
            assert decoded.shape == (numel,)
            assert torch.isfinite(decoded).all()


def test_sign_codec_packs_one_bit_per_element():
    assert C.sign().wire_bytes(9) == 2 + 4  # grace#3
    assert C.sign(block=8).wire_bytes(9) == 2 + 8
    assert C.bf16().wire_bytes(1) == 2  # hivemind PR 524
    x = torch.tensor([1.0, -1.0, -1.0, 1.0, 1.0, 1.0, -1.0, 1.0, -1.0])
    bits = C.sign().encode(x, KEY)[4:]
    assert len(bits) == 2
    assert sum(byte.bit_count() for byte in bits.tolist()) == 5


@every_codec
def test_encoding_is_a_pure_function(codec):
    for numel in (1, 9, 1000, 70_001):
        x = real(numel)
        before, rng, default = oracle.bits(x), torch.get_rng_state(), torch.get_default_dtype()
        packet = codec.encode(x, KEY)
        sent = oracle.bits(packet)
        decoded = oracle.bits(codec.decode(packet, numel, torch.float32))
        torch.rand(3, generator=torch.Generator().manual_seed(9))
        assert oracle.bits(codec.encode(x, KEY)) == sent
        assert oracle.bits(codec.decode(packet, numel, torch.float32)) == decoded
        assert oracle.bits(x) == before
        assert oracle.bits(packet) == sent
        assert torch.equal(torch.get_rng_state(), rng)
        assert torch.get_default_dtype() == default


@every_codec
def test_a_view_is_encoded_like_its_copy(codec):
    row = real(1009)
    view = row[3:1003]  # starts at no multiple of anything
    assert oracle.bits(codec.encode(view, KEY)) == oracle.bits(codec.encode(view.clone(), KEY))


@every_codec
def test_zeros_stay_zeros(codec):
    for numel in (0, 1, 9, 1000, 65537):
        for dtype in (torch.float32, torch.float64):
            assert not round_trip(codec, torch.zeros(numel, dtype=dtype)).any()
    sync = pc.chain(pc.error_feedback(), pc.compress(codec), pc.ring_reduce())
    run = pc.simulate(sync, [{"w": torch.zeros(9), "e": torch.zeros(0, 2)}] * 3)
    for tree, state in zip(run.trees, run.states, strict=True):
        assert not tree["w"].any()
        assert not state["error_feedback"]["residual"]["w"].any()


@every_codec
def test_accumulate_is_decode_and_add(codec):
    for dtype in (torch.float32, torch.float64):
        x, start = real(1000, 1, dtype), real(1000, 2, dtype)
        packet = codec.encode(x, KEY)
        decoded = codec.decode(packet, 1000, dtype).double()
        for keep, alpha in ((1.0, 1.0), (0.5, 0.25), (1.0, 0.5), (0.25, 1.0)):
            into = start.clone()
            codec.accumulate(packet, into, keep, alpha)
            error = into.double() - (keep * start.double() + alpha * decoded)
            # Two additions may be rounded (sign adds 2 s and takes away s).
            size = start.abs().double() + 2 * decoded.abs().max()
            assert (error.abs() <= 2 * oracle.eps(dtype) * size).all()


@every_codec
def test_decode_and_accumulate_agree_on_long_tensors(codec):
    x, start = real(LONG, 41), real(LONG, 42)
    packet = codec.encode(x, KEY)
    decoded = codec.decode(packet, LONG, torch.float32)
    assert torch.isfinite(decoded).all()
    into = torch.full((LONG,), math.nan)
    codec.accumulate(packet, into, 0.0, 1.0)
    assert oracle.bits(into) == oracle.bits(decoded)
    into = start.clone()
    codec.accumulate(packet, into, 1.0, -1.0)
    assert torch.equal(into, start - decoded)


@every_codec
@pytest.mark.parametrize("numel", [0, 1, 9, 1000, LONG])
def test_add_residual_accumulates_the_compression_error(codec, numel):
    x, before = real(numel, 43), real(numel, 44)
    packet = codec.encode(x, KEY)
    error = x.double() - codec.decode(packet, numel, torch.float32).double()
    sent = oracle.bits(packet), oracle.bits(x)
    for keep, alpha in ((1.0, 4.0), (0.0, 3.0), (1.0, 1.0), (0.0, 1.0))[: 2 if numel == LONG else 4]:
        into = before.clone() if keep else torch.full((numel,), math.nan)
        codec.add_residual(packet, x, into, keep, alpha)
        want = (before.double() if keep else 0) + alpha * error
        # The difference, its multiple, and the sum are rounded once each.
        size = before.abs().double() + 3 * alpha * (x.abs().double() + error.abs())
        assert ((into.double() - want).abs() <= oracle.eps(torch.float32) * size).all()
    assert (oracle.bits(packet), oracle.bits(x)) == sent


@every_codec
def test_codecs_stay_equal_after_repr_pickle_and_deepcopy(codec):
    names = {name: getattr(C, name) for name in C.__all__}
    same = eval(repr(codec), names)
    for other in (same, pickle.loads(pickle.dumps(codec)), copy.deepcopy(codec)):
        assert other == codec
        assert hash(other) == hash(codec)
        assert repr(other) == repr(codec)
    assert sum(codec == other for other in CODECS) == 1


def test_codec_name_resolves_to_the_codec_with_default_options():
    for name in pc.Codec.known:
        assert C.by_name(name) == getattr(C, name)()
        assert pc.compress(name) == pc.compress(getattr(C, name)())
        assert repr(pc.compress(name)) == f'compress("{name}")'
    assert repr(pc.compress(C.int8(64, stochastic=True))) == "compress(int8(64, stochastic=True))"


# Values at the edges ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
@every_codec
def test_nonfinite_input_stays_nonfinite_after_a_round_trip(codec, bad):
    if isinstance(codec, type(C.randk())):
        codec = C.randk(1.0)  # a lower ratio may drop the non-finite element
    for numel in (1, 100, 70_001):
        x = torch.ones(numel)
        x[numel // 3] = bad
        assert not torch.isfinite(round_trip(codec, x)).all(), numel


@every_codec
def test_large_numbers_stay_finite(codec):
    largest = F32.max * (1 - 2.0**-9)
    for x in (torch.tensor([largest]), torch.tensor([largest, -largest, largest / 2, 1.0] * 40)):
        decoded = round_trip(codec, x)
        assert torch.isfinite(decoded).all(), decoded[:4]
        if "rotated" not in repr(codec):  # rotation spreads an element's error over its block
            assert (decoded - x).double().abs().max() <= largest
            assert not (decoded.sign() * x.sign() < 0).any()
        assert decoded.any() or "randk" in repr(codec)


@every_codec
def test_the_largest_number_does_not_overflow(codec):
    assert torch.isfinite(round_trip(codec, torch.tensor([F32.max, -F32.max, 1.0] * 4))).all()


@every_codec
def test_error_on_subnormals_is_at_most_the_largest_input_magnitude(codec):
    for largest in (1, 2, 10, 100, 127, 128, 189, 190, 447, 448, 500, 670, 3000):
        x = torch.tensor([largest, -largest, largest // 2, 1, 0, -1], dtype=torch.float64) * SUB
        x = x.to(torch.float32)
        error = loss(codec, x).abs()
        assert torch.isfinite(error).all()
        assert error.max() <= largest * SUB, f"{largest}: {(round_trip(codec, x) / SUB).tolist()}"
        assert not (round_trip(codec, x)[:2].sign() * x[:2].sign() < 0).any()


@pytest.mark.parametrize("codec", [C.int8(), C.int4(), C.fp8()], ids=repr)
def test_blocks_of_very_different_magnitudes_keep_their_precision(codec):
    block = codec.block
    x = torch.cat([torch.full((block,), size) for size in (1e-38, 1e38, 1e-44, 0.0, 1.0)])
    decoded = round_trip(codec, x)
    assert torch.allclose(decoded[: 2 * block], x[: 2 * block], rtol=1e-5)
    assert torch.allclose(decoded[3 * block :], x[3 * block :], rtol=1e-5)


# Invalid arguments --------------------------------------------------------------------------------------------------


def test_an_unknown_name_lists_the_known_ones():
    known = ", ".join(map(repr, sorted({codec.name for codec in CODECS})))
    for call in (lambda: pc.compress("zip"), lambda: C.by_name("zip"), lambda: C.topk(0.1, values="zip")):
        with pytest.raises(ValueError, match=f"'zip'.*{known}"):
            call()


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: C.int8(0), "int8(block): expected an integer >= 1, got 0"),
        (lambda: C.int8(2.5), "int8(block): expected an integer >= 1, got 2.5"),
        (lambda: C.int4(-1), "int4(block)"),
        (lambda: C.int4(True), "int4(block)"),
        (lambda: C.fp8("256"), "fp8(block)"),
        (lambda: C.sign(0), "sign(block): expected an integer >= 1, got 0"),
        (lambda: C.topk(0), "topk(ratio): expected a fraction above 0 and at most 1, got 0"),
        (lambda: C.topk(1.5), "topk(ratio)"),
        (lambda: C.topk(math.nan), "topk(ratio)"),
        (lambda: C.topk(True), "topk(ratio)"),
        (lambda: C.randk(-0.1), "randk(ratio)"),
        (lambda: C.randk("0.1"), "randk(ratio)"),
    ],
)
def test_invalid_codec_options_raise(make, message):
    with pytest.raises(ValueError, match=re.escape(message)):
        make()


def test_non_codec_argument_raises_type_error():
    with pytest.raises(TypeError, match=r"values: expected a codec, or its name such as .*, got 3"):
        C.topk(0.1, values=3)
    with pytest.raises(TypeError, match=re.escape("compress(codec): expected a codec, or its name")):
        pc.compress(3)


def test_payload_size_that_differs_from_wire_bytes_raises():
    with pytest.raises(pc.PipelineError, match=r"encoded 3 elements.*wire_bytes\(\) declares 6"):
        pc.simulate(pc.chain(pc.compress(_Liar()), pc.all_gather_avg()), [torch.ones(3)] * 2)


class _Liar(type(C.bf16())):  # type: ignore[misc]
    """A faulty codec whose payload is one byte shorter than `wire_bytes` reports."""

    def encode(self, x: Tensor, key: C.Key) -> Tensor:
        return super().encode(x, key)[:-1]


@pytest.mark.parametrize("values", ["sign", "int2"])
def test_chunked_topk_quantizes_each_chunk_with_a_separate_scale(values: str):
    codec = C.topk(0.01, chunk=4096, values=values)  # 41 numbers of each: no multiple of 8
    sizes = torch.tensor([1.0, 1e-3, 0.0]).repeat_interleave(4096)
    for row, size in zip(rows(round_trip(codec, sizes), 4096), (1.0, 1e-3, 0.0), strict=True):
        assert row.count_nonzero() == (41 if size else 0)
        assert torch.allclose(row[row != 0], torch.tensor(size), rtol=0.5)


def test_fp4_rounds_a_tiny_value_to_zero():
    assert round_trip(C.fp4("e3m0"), torch.tensor([16.0, 1e-45, -16.0])).tolist() == [16.0, 0.0, -16.0]


@pytest.mark.parametrize("values", [None, "int2"])
def test_chunked_topk_payload_is_identical_without_numpy(values, monkeypatch):
    codec, x = C.topk(1 / 16, chunk=256, values=values), torch.randn(3000, generator=torch.Generator().manual_seed(0))
    packet = codec.encode(x, KEY)
    decoded = codec.decode(packet, 3000, torch.float32)
    monkeypatch.setattr("ptcollect.codecs.chunks.numpy", None)
    assert torch.equal(codec.encode(x, KEY), packet)
    assert torch.equal(codec.decode(packet, 3000, torch.float32), decoded)
