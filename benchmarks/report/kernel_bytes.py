"""The parts "bytes": the Triton kernels must write the same bits as the eager code on the CPU.

The kernels are launched directly, because `Codec.hop` would hide a wrong one by running the eager code instead.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from benchmarks.report.contenders import SQRT_CODECS
from benchmarks.report.hop_cases import KEY, KINDS, Variant, build_hop, disable_kernels, draw_values
from benchmarks.report.results import Verdict
from benchmarks.report.runner import PartRun
from ptcollect import codecs
from ptcollect.codecs import Codec, Hop, Row
from ptcollect.codecs.stacks import fit_aligned, sum_packets
from ptcollect.kernels import gpu
from ptcollect.kernels.dispatch import run_eagerly
from ptcollect.measure.devices import CPU, read_clock

Sample = tuple[str, int]
"""A kind of values, and their number."""

# The longest samples run many programs at once, which can reveal a race.
_SAMPLES = [*itertools.product(KINDS, (8, 1000, 70_008)), ("normal", 2_000_008), ("wide", 2_000_008)]
_TINY_SAMPLES = [("nonfinite", 8), ("wide", 1000)]
_INTEGERS_BY_SIZE = {1: torch.uint8, 2: torch.int16, 4: torch.int32}
_TAIL = 2048


def check_bytes(name: str, run: PartRun) -> None:
    samples = _TINY_SAMPLES if run.results.workload.is_tiny else _SAMPLES
    variants = _list_variants(name)
    for title, variant in variants.items():
        run.check(title, _compare_hops, variant, samples, True)
    run.check("sum", _compare_sums, codecs.by_name(name), samples)
    # A rank whose kernel has failed decodes with this code, and must still agree with the other ranks.
    run.check("eager decode", _compare_hops, variants["decode"], samples, False)


def check_long_vectors(run: PartRun) -> None:
    numel = _TAIL + (1024 if run.results.workload.is_tiny else 2**31)
    if run.call(_read_free_memory) < 6 * numel:  # the check takes half of that, and other parts run beside it
        run.results.skipped[run.name] = "the GPU has too little free memory"
        return
    for name in SQRT_CODECS:
        run.check(name, _compare_long_vector, codecs.by_name(name), numel)


def _list_variants(name: str) -> dict[str, Variant]:
    """Return the kernels to compile for the codec `name`, the most used first."""
    encode = Variant(codecs.by_name(name))
    decode = replace(encode, encodes=False, has_received=True, out="over x", keep=0.0, alpha=1.0)
    full = replace(encode, has_carried=True, has_received=True, residual="added", out="new", divisor=0.75)
    variants = {
        "encode": encode,
        "decode": decode,
        "ring hop": replace(encode, has_received=True, out="over x"),
        "all operands": full,
        "encode bf16": replace(encode, dtype=torch.bfloat16),
        "decode bf16": replace(decode, dtype=torch.bfloat16),
        "unaligned, in place": replace(full, is_aligned=False, out="over x"),
        "waiting residual": replace(encode, has_carried=True, residual="waiting"),
    }
    if name in SQRT_CODECS:
        variants["weights"] = replace(encode, codec=encode.codec._adapt(to_weights=True))
    if encode.codec.fused_format.bits < 16:
        for block in (104, 8192):  # the first is padded to a power of two
            variants[f"block {block}"] = replace(full, codec=getattr(codecs, name)(block))
    return variants


def _compare_hops(variant: Variant, samples: Sequence[Sample], is_fused: bool, device: torch.device) -> Verdict:
    """Compare the packet, all operands and their guards with the CPU's."""
    codec = variant.codec
    differences = {}
    for seed, (kind, numel) in enumerate(samples):
        cpu_hop, expected = build_hop(variant, kind, numel, seed, CPU)
        gpu_hop, got = build_hop(variant, kind, numel, seed, device)
        cpu_packet = run_eagerly(codec, cpu_hop, variant.encodes)
        if is_fused:
            gpu_packet = torch.full_like(cpu_packet, 0xA5, device=device) if variant.encodes else None
            gpu.run_hop(codec.fused_format, gpu_hop, gpu_packet)
        else:
            gpu_packet = run_eagerly(codec, gpu_hop, variant.encodes)
        if variant.encodes:
            # torch's plain casts have several NaNs, so their packets are compared as numbers.
            dtype = torch.uint8 if codec.fused_format.saturates else codec.dtype
            got.append(gpu_packet.view(dtype))
            expected.append(cpu_packet.view(dtype))
        differences[kind, numel] = _count_differences(got, expected)
    return _judge_differences(differences)


def _compare_sums(codec: Codec, samples: Sequence[Sample], device: torch.device) -> Verdict:
    differences = {}
    for seed, (kind, numel) in enumerate(samples):
        if numel < 1000:  # the reducers sum only whole, aligned chunks
            continue
        fitted_codec, width = fit_aligned(codec, min(numel, 250_000))
        with disable_kernels():
            packets = torch.cat([fitted_codec.encode(draw_values(kind, width, seed + row), KEY) for row in range(3)])
            expected = sum_packets(fitted_codec, packets, 3, width, torch.float32, 0.25)
        total = torch.full((width,), 7.0, device=device)
        gpu.sum_packets(fitted_codec.fused_format, packets.to(device), total, 0.25)
        differences[kind, width] = _count_differences([total + 0.0], [expected + 0.0])  # a zero may have either sign
    return _judge_differences(differences)


def _read_free_memory(device: torch.device) -> int:
    return torch.cuda.mem_get_info(device)[0]


def _compare_long_vector(codec: Codec, numel: int, device: torch.device) -> Verdict:
    """Compare the end of a vector whose offsets need 64 bits. A block's codes depend on that block alone."""
    tail = draw_values("normal", _TAIL, 0).bfloat16()
    x = torch.ones(numel, dtype=torch.bfloat16, device=device)
    x[-_TAIL:] = tail
    row = Row.over(x)
    packet = torch.empty(codec.wire_bytes(numel), dtype=torch.uint8, device=device)
    gpu.run_hop(codec.fused_format, Hop(row), packet)
    x.zero_()
    gpu.run_hop(codec.fused_format, Hop(row, received=packet, keep=0.0, out=row), None)
    with disable_kernels():
        expected = codec.decode(codec.encode(tail.float(), KEY), _TAIL, torch.float32).bfloat16()
    return _judge_differences({("normal", _TAIL): _count_differences([x[-_TAIL:]], [expected])})


def _count_differences(got: Sequence[Tensor], expected: Sequence[Tensor]) -> int:
    """Count the elements of `got`, on the GPU, whose bits differ from those of `expected`. All NaNs are equal."""
    # Wait only once, because each wait lasts until this process has its next turn on the GPU.
    copies = [tensor.to(CPU, non_blocking=True) for tensor in got]
    read_clock(got[0].device)
    return sum(int((_read_bits(a) != _read_bits(b)).sum()) for a, b in zip(copies, expected, strict=True))


def _read_bits(x: Tensor) -> Tensor:
    if x.is_floating_point():
        x = x.masked_fill(x.isnan(), torch.nan)
    return x.view(_INTEGERS_BY_SIZE[x.element_size()])


def _judge_differences(differences: dict[Sample, int]) -> Verdict:
    wrong = [f"{count} for {numel} {kind} values" for (kind, numel), count in differences.items() if count]
    if wrong:
        return Verdict(has_passed=False, text=f"Elements that differ from the CPU's: {', '.join(wrong)}.")
    return Verdict(has_passed=True)
