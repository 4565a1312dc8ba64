"""The part "speed": the GPU's time for each kernel, beside a copy and beside other quantizers."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median
from typing import Any

import torch
from torch import Tensor

from benchmarks.report.contenders import SQRT_CODECS
from benchmarks.report.hop_cases import KEY, disable_kernels
from benchmarks.report.ranks import PartError
from benchmarks.report.results import BITSANDBYTES, COMPILED_INT8, COPY, QuantizerTiming, Timing
from benchmarks.report.runner import PartRun
from ptcollect import codecs
from ptcollect.codecs import Hop, Row
from ptcollect.kernels import gpu

Launch = Callable[[], object]
Operations = dict[str, tuple[Launch, int]]
"""The launch of each operation on one input, and the bytes that it must read and write."""
Quantizer = tuple[Callable[[Tensor], Any], Callable[[Any], Tensor]]
"""The functions that encode and decode."""

_TIMED_CODECS = (*SQRT_CODECS, "int8")
_SIZES = (64 << 10, 1 << 20, 16 << 20, 256 << 20, 1 << 30)
_INPUT_BYTES = 2 << 30  # of all inputs of one size together, so that the large ones are not in the cache
_MAX_INPUTS = 64
_SAMPLES = 7
_SLEEP_CYCLES_PER_SECOND = 4e9  # about twice a GPU's clock rate, which leaves the host a margin
_MAX_QUEUE_SECONDS = 0.05


def measure_speed(run: PartRun) -> None:
    results = run.results
    sizes = [results.workload.vector_bytes] if results.workload.is_tiny else _SIZES
    builders = {COPY: _build_copies} | {name: partial(_build_kernels, name) for name in _TIMED_CODECS}
    for name, build in builders.items():
        with run.attempt(f"speed of {name}"):
            for size in sizes:
                count = 1 if results.workload.is_tiny else min(_INPUT_BYTES // size, _MAX_INPUTS)
                for operation, timing in run.call(_time_operations, build, size, count).items():
                    results.kernels.setdefault(operation, {})[size] = timing
    size = results.workload.vector_bytes
    for name in _TIMED_CODECS:
        for title, is_fused in ((name, True), (f"{name}, eager", False)):
            with run.attempt(f"speed of the codec {title}"):
                results.quantizers[title] = run.call(_time_codec, name, is_fused, size)
    for title, build in _PEERS.items():
        with run.attempt(f"speed of {title}"):
            outcome = run.call(_time_peer, build, size)
            if isinstance(outcome, str):
                results.skipped[title] = outcome
            else:
                results.quantizers[title] = outcome


def fill_caches(run: PartRun) -> None:
    """Compile what `measure_speed` needs while other parts run, and discard the times."""
    size = run.results.workload.vector_bytes
    try:
        run.call(_time_peer, _build_compiled_int8, size)
        for name in _TIMED_CODECS:
            run.call(_time_operations, partial(_build_kernels, name), size, 1)
    except PartError:
        run.show(f"{run.name}: gave up")  # `measure_speed` meets the same error, and reports it


def _time_on_gpu(launches: Sequence[Launch]) -> float:
    """Return the GPU's seconds for one of `launches`. The GPU is kept busy until the host has queued them all.

    A CUDA graph would do that too, but it misses the kernels of bitsandbytes, which use the default stream.
    """
    _queue_launches(launches)  # compiles
    torch.cuda.synchronize()
    queue_seconds = min(_queue_launches(launches) + 1e-4, _MAX_QUEUE_SECONDS)
    milliseconds = []
    for _ in range(_SAMPLES):
        start = torch.cuda.Event(enable_timing=True)
        end = torch.cuda.Event(enable_timing=True)
        torch.cuda._sleep(int(_SLEEP_CYCLES_PER_SECOND * queue_seconds))
        start.record()
        _queue_launches(launches)
        end.record()
        end.synchronize()
        milliseconds.append(max(start.elapsed_time(end), 1e-6))  # ratios divide by it
    return median(milliseconds) / 1e3 / len(launches)


def _queue_launches(launches: Sequence[Launch]) -> float:
    """Return the host's seconds."""
    start = time.perf_counter()
    for launch in launches:
        launch()
    return time.perf_counter() - start


# The kernels alone.


def _time_operations(
    build: Callable[[Tensor], Operations], size: int, count: int, device: torch.device
) -> dict[str, Timing]:
    """Time the operations that `build` makes, in turn on `count` float32 inputs of `size` bytes."""
    torch.cuda.empty_cache()
    operations_by_input = [build(torch.randn(size // 4, device=device)) for _ in range(count)]
    timings = {}
    for name, (_, moved_bytes) in operations_by_input[0].items():
        launches = [operations[name][0] for operations in operations_by_input]
        timings[name] = Timing(_time_on_gpu(launches), moved_bytes)
    return timings


def _build_copies(x: Tensor) -> Operations:
    same = torch.empty_like(x)
    half = torch.empty_like(x, dtype=torch.bfloat16)
    return {
        COPY: (partial(same.copy_, x), x.nbytes + same.nbytes),
        "torch's cast to bf16": (partial(half.copy_, x), x.nbytes + half.nbytes),
    }


def _build_kernels(name: str, x: Tensor) -> Operations:
    form = codecs.by_name(name).fused_format
    size = form.count_bytes(len(x))
    packet, new_packet, four_packets = (torch.empty(size, dtype=torch.uint8, device=x.device) for _ in range(3))
    row = Row.over(x)
    gpu.run_hop(form, Hop(row), packet)
    gpu.run_hop(form, Hop(row, _packets=4), four_packets)
    leaves = Row.over(*x.chunk(128))
    out = torch.empty_like(x)
    out_row = Row.over(out)
    decoding = Hop(out_row, received=packet, keep=0.0, out=out_row)
    quarter = out[: len(x) // 4]
    return {
        f"{name} encode": (partial(gpu.run_hop, form, Hop(row), new_packet), x.nbytes + size),
        f"{name} encode, 128 leaves": (partial(gpu.run_hop, form, Hop(leaves), new_packet), x.nbytes + size),
        f"{name} decode": (partial(gpu.run_hop, form, decoding, None), x.nbytes + size),
        f"{name} hop": (partial(gpu.run_hop, form, Hop(row, received=packet), new_packet), x.nbytes + 2 * size),
        f"{name} sum of 4": (partial(gpu.sum_packets, form, four_packets, quarter, 0.25), quarter.nbytes + size),
    }


# Whole quantizers, through their public functions.


def _time_quantizer(quantizer: Quantizer, size: int, device: torch.device) -> QuantizerTiming:
    encode, decode = quantizer
    torch.manual_seed(0)  # all quantizers get the same values
    x = torch.randn(size // 4, device=device)
    encoded = encode(x)
    error = float((decode(encoded).flatten() - x).norm() / x.norm())
    return QuantizerTiming(_time_on_gpu([partial(encode, x)] * 2), _time_on_gpu([partial(decode, encoded)] * 2), error)


def _time_codec(name: str, is_fused: bool, size: int, device: torch.device) -> QuantizerTiming:
    codec = codecs.by_name(name)
    quantizer = (lambda x: codec.encode(x, KEY), lambda packet: codec.decode(packet, size // 4, torch.float32))
    if is_fused:
        return _time_quantizer(quantizer, size, device)
    with disable_kernels():
        return _time_quantizer(quantizer, size, device)


def _time_peer(build: Callable[[], Quantizer], size: int, device: torch.device) -> QuantizerTiming | str:
    """Return the times of another project's quantizer, or why it did not run."""
    try:
        return _time_quantizer(build(), size, device)
    except Exception as error:  # a peer that is missing or broken is no fault of ptcollect
        return " ".join(f"{type(error).__name__}: {error}".split())[:200]


def _build_compiled_int8() -> Quantizer:
    """Return the least that an 8-bit block codec can do: one maximum, one scale and one rounding."""

    def encode(x: Tensor) -> tuple[Tensor, Tensor]:
        blocks = x.view(-1, 256)
        scales = blocks.abs().amax(1, keepdim=True).clamp(min=1e-30) / 127
        return (blocks * (1 / scales)).round().to(torch.int8), scales

    def decode(encoded: tuple[Tensor, Tensor]) -> Tensor:
        codes, scales = encoded
        return codes * scales

    os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = "1"  # a pool of compilers takes longer to start than two kernels
    return torch.compile(encode, dynamic=False), torch.compile(decode, dynamic=False)


def _build_bitsandbytes(bits: int) -> Quantizer:
    from bitsandbytes import functional

    if bits == 8:
        return partial(functional.quantize_blockwise, blocksize=256), lambda q: functional.dequantize_blockwise(*q)
    return partial(functional.quantize_4bit, blocksize=64), lambda q: functional.dequantize_4bit(*q)


_PEERS = {
    COMPILED_INT8: _build_compiled_int8,
    **{title: partial(_build_bitsandbytes, bits) for bits, title in BITSANDBYTES.items()},
}
