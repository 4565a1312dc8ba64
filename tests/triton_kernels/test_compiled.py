"""Test the compiled code of the Triton kernels for A100, H100, RTX 4090, RTX 5090 and MI300. No GPU is needed."""

import re
from functools import partial
from unittest import mock

import pytest
import torch
import triton

import ptcollect as pc
from ptcollect import codecs
from ptcollect.codecs import Hop, Row
from ptcollect.codecs.stacks import fit_codec
from ptcollect.kernels import cpu, gpu, self_check
from ptcollect.kernels.dispatch import run_eagerly
from tests.support.hops import Case, find_variant
from tests.triton_kernels.compiler import compile_launches, count_accesses, count_divisions, measure_registers

PER_THREAD = 8  # elements of a 16-bit format; a thread has twice as many codes
MIN_ACCESS = {"bf16": 8, "sqrt5": 1, "sqrt4": 2}  # bytes, if not those of four 8-bit codes
needs_blackwell = pytest.mark.skipif(triton.__version__.startswith("3.2."), reason="sm_120 needs Triton 3.3")


@pytest.fixture(autouse=True)
def _use_fresh_cache(monkeypatch, tmp_path):
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))


def compile_hop(case, target):
    with compile_launches(target) as binaries:
        packet = torch.empty(case.codec.wire_bytes(case.numel), dtype=torch.uint8)
        gpu.run_hop(case.codec.fused_format, case.build()[0], packet)
    for binary in binaries:
        ptx = re.sub(r"sqrt\.\S+", "", binary.asm.get("ptx", ""))  # sqrt8's codes do not depend on the root's last bits
        assert not re.search(r"fma\.|\.ftz|\.approx|div\.full", ptx)
    return binaries


def compile_ring(name, leaves):
    """Return the kernel variants that a ring all-reduce on 8 ranks launches, each with its compiled binaries."""
    variants, run_on_cpu = {}, cpu.run_hop

    def run_hop(form, hop, packet):
        with compile_launches("sm_90") as binaries:
            gpu.run_hop(form, hop, packet)
        variant = find_variant(form, hop, encodes=packet is not None)
        assert variants.setdefault(variant, binaries) == binaries
        run_on_cpu(form, hop, packet)

    pipeline = pc.chain(pc.error_feedback(), pc.bucketize("24MiB"), pc.compress(name), pc.ring_reduce())
    with mock.patch.object(cpu, "run_hop", run_hop):
        pc.simulate(pipeline, [leaves] * 8)
    return variants


def assert_checked_at_first_use(codec, variant, binaries):
    with compile_launches("sm_90") as checked:
        self_check._compare(codec.fused_format, variant, torch.device("cpu"), partial(run_eagerly, codec))
    assert checked == binaries


@pytest.mark.parametrize(
    ("name", "small", "codec"),
    [
        ("int8", (512, 512), codecs.int8()),
        ("int8", (36, 28), codecs.int8(64)),  # small leaves shorten the blocks
        ("sqrt8", (512, 512), codecs.sqrt8()),
        ("sqrt5", (64, 192), codecs.sqrt5()),
        ("sqrt4", (64, 192), codecs.sqrt4()),
        ("int4", (36, 28), codecs.int4()),
        ("bf16", (36, 28), codecs.bf16()),
    ],
)
def test_ring_all_reduce_compiles_to_four_vectorized_kernel_variants(name, small, codec):
    # Chunks begin within leaves, and their codes follow 5 or 19 scales: neither is a multiple of 16 bytes.
    leaves = [torch.ones(shape) for shape in [(96, 96), *small]]
    per_thread = PER_THREAD if name == "bf16" else 2 * PER_THREAD
    variants, vectors = compile_ring(name, leaves), per_thread // gpu.VECTOR
    assert len(variants) == 4
    for variant, binaries in variants.items():
        assert_checked_at_first_use(codec, variant, binaries)
        loads, stores = (count_accesses(binaries[0], operation) for operation in ("ld", "st"))
        assert loads[16] == vectors * (bool(variant.x) + variant.carried + variant.adds_residual)
        assert stores[16] == vectors * (variant.residual + bool(variant.out))
        for binary in binaries:  # four codes at a time, too
            assert min(count_accesses(binary, "ld") + count_accesses(binary, "st")) >= MIN_ACCESS.get(name, 4)
        # Quantization divides each element by its scale, and a thread holds a part of one block.
        assert count_divisions(binaries[0]) <= (per_thread + 3 if variant.encodes and name != "bf16" else 0)


def test_ring_all_reduce_with_unaligned_chunks_compiles_to_four_kernel_variants():
    variants = compile_ring("bf16", [torch.ones(shape) for shape in [(96, 96), 10, 1]])
    assert len(variants) == 4
    for variant, binaries in variants.items():
        assert_checked_at_first_use(codecs.bf16(), variant, binaries)
        assert not count_accesses(binaries[0], "st")[16]


def test_kernel_has_division_instructions_only_if_the_divisor_is_not_one():
    cases = [Case(codecs.fp16(), 8, dtype=torch.bfloat16, divisor=divisor, grain=4) for divisor in (1.0, 0.75)]
    plain, dividing = (compile_hop(case, "sm_80")[0] for case in cases)
    assert (count_divisions(plain), count_divisions(dividing)) == (0, PER_THREAD)
    assert min(count_accesses(plain, "ld") + count_accesses(plain, "st")) == 8  # bfloat16 leaves


@pytest.mark.parametrize("name", ["sqrt8", "sqrt5", "sqrt4"])
@pytest.mark.parametrize("to_weights", [False, True])
def test_divisions_round_to_nearest_and_keep_subnormals(name, to_weights):
    codec = codecs.by_name(name)._adapt(to_weights=to_weights)
    with compile_launches("sm_80") as binaries:
        hop, _ = Case(codec, 8, divisor=0.75, grain=4).build()
        gpu.run_hop(codec.fused_format, hop, torch.empty(codec.wire_bytes(8), dtype=torch.uint8))
    assert set(re.findall(r"\bdiv\.\S*f32", binaries[0].asm["ptx"])) == {"div.rn.f32"}


@pytest.mark.parametrize("target", ["sm_89", pytest.param("sm_120", marks=needs_blackwell)])
@pytest.mark.parametrize("name", ["sqrt8", "sqrt5", "sqrt4", "int4", "bf16"])
def test_the_kernels_for_consumer_gpus_are_vectorized_without_spills(name, target):
    codec = codecs.by_name(name)
    hop, *packers = compile_hop(Case(codec, 8, residual="added", grain=4), target)
    assert len(packers) == (name == "int4")
    with compile_launches(target) as sums:
        gpu.sum_packets(codec.fused_format, torch.empty(codec.wire_bytes(64), dtype=torch.uint8), torch.empty(64), 0.5)
    for binary in (hop, *sums):
        assert f".target {target}" in binary.asm["ptx"]
        assert count_accesses(binary, "st")[16] > 0
        assert min(count_accesses(binary, "ld")) >= (2 if name == "int4" else MIN_ACCESS.get(name, 4))
        assert measure_registers(binary)[1] == 0


# Blocks are padded to a power of two. Each width is compiled once, in the hop with the most operands.
@pytest.mark.parametrize("power", range(gpu.MAX_BLOCK.bit_length()))
def test_no_block_size_spills_registers(power):
    codec = codecs.int4(2**power - (power > 1))
    case = Case(codec, 8, dtype=torch.bfloat16, residual="added")
    assert measure_registers(compile_hop(case, ["sm_90", "sm_80"][power % 2])[0])[1] == 0


@pytest.mark.parametrize("codec", [codecs.int8(gpu.MAX_BLOCK), codecs.sqrt8(gpu.MAX_BLOCK), codecs.int4(100)], ids=repr)
def test_non_default_block_sizes_are_vectorized_without_spills(codec):
    binary = compile_hop(Case(codec, 8, residual="added", grain=4), "sm_90")[0]
    assert min(count_accesses(binary, "ld") + count_accesses(binary, "st")) == 4
    assert count_accesses(binary, "st")[16] > 0
    assert measure_registers(binary)[1] == 0


@pytest.mark.parametrize(
    "codec",
    [codecs.int8(gpu.MAX_BLOCK), *map(codecs.by_name, ["sqrt8", "sqrt5", "sqrt4", "int4", "bf16", "fp16"])],
    ids=repr,
)
def test_amd_kernels_are_vectorized_without_spills(codec):
    code = compile_hop(Case(codec, 8, residual="added", grain=4), "gfx942")[0].asm["amdgcn"]
    assert re.search(r"_load_dwordx4 v", code)
    assert re.search(r"_store_dwordx4 v", code)
    assert re.findall(r"\.vgpr_spill_count: +(\d+)", code) == ["0"]


@pytest.mark.parametrize(
    "codec", [codecs.int8(), codecs.sqrt8(), codecs.int4(), codecs.bf16(), codecs.int8(gpu.MAX_BLOCK)], ids=repr
)
def test_summing_any_number_of_payloads_uses_one_vectorized_kernel(codec):
    form = codec.fused_format
    with compile_launches("sm_90") as binaries:
        for count, width in ((1, 8192), (16, 8192), (63, 3 * 8192)):
            gpu.sum_packets(
                form, torch.empty(count * form.count_bytes(width), dtype=torch.uint8), torch.empty(width), 0.5
            )
    (binary,) = binaries
    assert not re.search(r"fma\.|\.ftz|\.approx", binary.asm["ptx"])
    assert min(count_accesses(binary, "ld")) == (8 if form.bits == 16 else 4)
    assert list(count_accesses(binary, "st")) == [16]
    assert measure_registers(binary)[1] == 0


@pytest.mark.parametrize("name", ["int8", "sqrt8", "int4"])
def test_decoding_any_number_of_stacked_payloads_uses_one_vectorized_kernel(name):
    codec, _ = fit_codec(codecs.by_name(name), 70_000)
    form = codec.fused_format
    with compile_launches("sm_90") as binaries:
        for rows, width in ((2, 8192), (63, 3 * 8192)):
            out, packets = Row.over(torch.empty(rows * width)), torch.empty(rows * form.count_bytes(width))
            gpu.run_hop(form, Hop(out, received=packets.byte(), keep=0.0, out=out, _packets=rows), None)
    (binary,) = binaries
    assert min(count_accesses(binary, "ld")) == 4
    assert list(count_accesses(binary, "st")) == [16]
    assert measure_registers(binary)[1] == 0
