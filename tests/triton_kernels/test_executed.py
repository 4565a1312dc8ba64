"""Test that the PTX of the Triton kernels for T4 and H100 matches the eager code bitwise. It is executed on the CPU."""

import itertools
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from ptcollect import codecs
from ptcollect.codecs import Hop, Row
from ptcollect.kernels import gpu, self_check
from ptcollect.kernels.dispatch import run_eagerly
from tests.support.hops import KEY, KINDS, Case, assert_matches_eager, draw_values, find_variant
from tests.triton_kernels.ptx.launcher import execute_launches
from tests.triton_kernels.ptx.memory import InvalidAccessError, check_alignment

CPU = torch.device("cpu")
NUMEL = 1272  # the second tile is partial
LARGE_NUMEL, TAIL = 2**31 + 2**20, 2048
CUTS = (300, 1100)
HOPS = {
    "vectorized": {"numel": NUMEL, "offset": 4, "grain": 4, "residual": "added", "out": "over x", "waits": True},
    "unaligned-bfloat16": {"numel": NUMEL - 37, "offset": 3, "dtype": torch.bfloat16},
    "mean": {"numel": NUMEL, "grain": 4, "carried": False, "received": False, "residual": "added", "waits": True},
}
for_each_target = pytest.mark.parametrize("target", ["sm_75", "sm_90"])
for_each_codec = pytest.mark.parametrize("name", ["sqrt8", "sqrt5", "sqrt4", "int8", "int4", "bf16", "fp16"])


@pytest.fixture(autouse=True)
def _use_fresh_cache(monkeypatch, tmp_path):
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))


def run_kernel(codec, hop):
    packet = torch.empty(codec.wire_bytes(hop.x.numel), dtype=torch.uint8)
    gpu.run_hop(codec.fused_format, hop, packet)
    return packet


@pytest.mark.parametrize("make", [codecs.sqrt8, codecs.sqrt5, codecs.sqrt4])
def test_a_seed_reaches_the_compiled_dither(make):
    codec, x = make(seed=7), torch.arange(300.0).sin()
    with execute_launches("sm_90"):
        packet = run_kernel(codec, Hop(Row.over(x), x.dtype))
    assert torch.equal(packet, run_eagerly(codec, Hop(Row.over(x), x.dtype), encodes=True))


def passes_self_check(case, *, encodes):
    """Run the check at first use, which covers stacked packets, without its cache of verdicts."""
    form = case.codec.fused_format
    variant = find_variant(form, case.build()[0], encodes=encodes)
    return self_check._compare(form, variant, CPU, partial(run_eagerly, case.codec))


@for_each_target
@for_each_codec
@pytest.mark.parametrize("operands", HOPS)
def test_compiled_hop_matches_eager_bitwise_on_rows_of_one_and_of_several_tensors(operands, name, target):
    case = Case(codecs.by_name(name), **HOPS[operands])
    with execute_launches(target) as binaries:
        for seed, kind in enumerate(KINDS):
            assert_matches_eager(replace(case, kind=kind, seed=seed, cuts=CUTS if seed % 2 else ()), run_kernel)
        assert passes_self_check(case, encodes=True)
    assert all(f".target {target}" in binary.asm["ptx"] for binary in binaries)
    assert len({binary.hash for binary in binaries}) == 1 + (name == "int4")  # which packs in a second kernel


@for_each_target
@for_each_codec
def test_compiled_decoding_and_summing_match_eager_bitwise(name, target):
    codec = codecs.by_name(name)
    decoding = Case(codec, NUMEL, grain=4, carried=False, residual=None, keep=0.0, divisor=1.0)
    with execute_launches(target) as binaries:
        assert passes_self_check(decoding, encodes=False)
        assert self_check._compare_sum(codec.fused_format, CPU, partial(run_eagerly, codec))
    assert [binary.name for binary in binaries] == ["run_hop", "sum_packets"]


@pytest.mark.parametrize("shift", [4, -4])
@pytest.mark.parametrize("sizes", [[64], [32, 32]], ids=["one-tensor", "two-tensors"])
def test_executor_detects_an_access_beside_a_row(sizes, shift):
    row, describe_row = Row.over(*map(torch.ones, sizes))[8:56], gpu.locate_row

    def describe_shifted_row(row):
        table, start = describe_row(row)
        return table, start + shift

    with (
        execute_launches("sm_75"),
        mock.patch.object(gpu, "locate_row", describe_shifted_row),
        pytest.raises(InvalidAccessError, match="outside the operands"),
    ):
        run_kernel(codecs.bf16(), Hop(row))


def test_executor_detects_a_misaligned_access():
    with pytest.raises(InvalidAccessError, match="16 bytes at 0x18 are misaligned"):
        check_alignment(np.array([0, 24]), 16)


def list_last_tiles(columns, rows):
    return itertools.product(columns[-2:], rows[-1:])


@pytest.mark.parametrize("packets", [1, 2])
@pytest.mark.parametrize("name", ["sqrt8", "sqrt5", "sqrt4", "bf16"])
def test_the_last_tiles_beyond_int32_equal_the_cpus(name, packets):
    """Only these tiles are executed, so the rest of the memory is never touched."""
    codec = codecs.by_name(name)
    form, width, tail = codec.fused_format, LARGE_NUMEL // packets, draw_values("normal", TAIL, 0)
    try:
        x, total = torch.empty(LARGE_NUMEL), torch.empty(width)
        packet = torch.empty(packets * form.count_bytes(width), dtype=torch.uint8)
    except RuntimeError:
        pytest.skip("needs 22 GB of address space")
    x[-TAIL:] = tail
    row = Row.over(x) if packets == 1 else Row.over(x[:-1500], x[-1500:])
    last_tiles = mock.patch("tests.triton_kernels.ptx.launcher.itertools", SimpleNamespace(product=list_last_tiles))
    with execute_launches("sm_90"), last_tiles:
        gpu.run_hop(form, Hop(row, out=row, _packets=packets), packet)
        gpu.sum_packets(form, packet[-form.count_bytes(width) :], total, 1.0)
    expected = codec.decode(codec.encode(tail, KEY), TAIL, torch.float32)
    assert torch.equal(x[-TAIL:], expected)
    assert torch.equal(total[-TAIL:], expected)
