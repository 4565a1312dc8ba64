"""Measures the encode and decode speed of codecs, relative to a plain copy of the same float32 tensor."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

import ptcollect as pc
from ptcollect.measure.devices import CPU, read_clock
from ptcollect.measure.spread import Spread, ratios, spread_of

KEY = pc.codecs.Key(step=0, path="bench", rank=0, hop=0)


@dataclass(frozen=True)
class CodecSpeed:
    """The wall-clock timing of one operation (encode, decode or baseline copy) of one codec."""

    codec: str
    operation: str
    """``"encode"``, ``"decode"`` into an existing tensor, or ``"copy"`` of the input, which is the lower bound."""
    bytes: int
    """The size of the float32 input."""
    wire_bytes: int
    """The size of the encoded packet."""
    seconds: Spread | None
    copies: Spread | None
    """The time relative to a copy of the input in the same repetition."""
    failed: str = ""
    """The error message, if the measurement failed."""

    @property
    def gigabytes_per_second(self) -> float | None:
        """The throughput in GB/s of float32 data, from the median time; None if the measurement failed."""
        return None if self.seconds is None else self.bytes / self.seconds.median / 1e9


def measure_codecs(
    codecs: Iterable[pc.Codec],
    size: int,
    repeats: int,
    track: Callable[[Sequence[Any], str], Iterable[Any]],
    device: torch.device = CPU,
) -> list[CodecSpeed]:
    """Time each codec in this process. The codecs alternate across repetitions, and a copy is timed before each.

    Args:
        codecs: the codecs to measure.
        size: the size of the float32 input in bytes.
        repeats: the number of timed repetitions, after one warm-up.
        track: yields the items that it is given, and shows the progress.
        device: where the tensors are.

    Returns:
        The copy first, then encode and decode of each codec. The entries of a failed codec hold its error.
    """
    numbers = torch.randn(max(1, size // 4), generator=torch.Generator().manual_seed(0)).to(device)
    into = torch.zeros_like(numbers)
    size = numbers.nbytes
    timings: dict[pc.Codec, list[tuple[float, ...]]] = {codec: [] for codec in codecs}
    failed: dict[pc.Codec, str] = {}
    for codec in track([*timings] * (repeats + 1), "codecs"):
        try:
            timings[codec].append(_time_codec(codec, numbers, into))
        except Exception as error:  # if a custom codec fails, the other codecs are still measured
            failed[codec] = f"{type(error).__name__}: {error}"
    speeds: list[CodecSpeed] = []
    copies: list[float] = []
    for codec, rounds in timings.items():
        copy, encode, decode = ((), (), ()) if codec in failed else zip(*rounds[1:], strict=True)
        copies += copy
        for what, seconds in (("encode", encode), ("decode", decode)):
            about = repr(codec), what, size, codec.wire_bytes(size // 4)
            speeds.append(CodecSpeed(*about, spread_of(seconds), ratios(seconds, copy), failed.get(codec, "")))
    copied = CodecSpeed("none", "copy", size, size, spread_of(copies), ratios(copies, copies))
    return [copied, *speeds] if speeds else []


def _time_codec(codec: pc.Codec, numbers: Tensor, into: Tensor) -> tuple[float, float, float]:
    """Return the seconds that one copy, one encode and one decode of `numbers` take."""
    packet = codec.encode(numbers, KEY)
    return (
        _time_call(into.device, lambda: into.copy_(numbers)),
        _time_call(into.device, lambda: codec.encode(numbers, KEY)),
        _time_call(into.device, lambda: codec.accumulate(packet, into, 0.0, 1.0)),
    )


def _time_call(device: torch.device, run: Callable[[], object]) -> float:
    start = read_clock(device)
    result = run()
    seconds = read_clock(device) - start
    del result  # giving memory back is not timed
    return seconds
