"""How fast codecs pack and unpack, beside copying the same float32 numbers."""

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
    """One operation of one codec, by the clock on the wall."""

    codec: str
    operation: str
    """``"encode"``; ``"decode"`` into numbers that are there; ``"copy"`` of the numbers, the limit."""
    bytes: int
    """Of the float32 numbers."""
    wire_bytes: int
    """Of the packet."""
    seconds: Spread | None
    copies: Spread | None
    """In units of a copy of the numbers in the same round."""
    failed: str = ""
    """Why there is no figure."""

    @property
    def gigabytes_per_second(self) -> float | None:
        """Of float32 numbers, by the median."""
        return None if self.seconds is None else self.bytes / self.seconds.median / 1e9


def measure_codecs(
    codecs: Iterable[pc.Codec],
    size: int,
    repeats: int,
    track: Callable[[Sequence[Any], str], Iterable[Any]],
    device: torch.device = CPU,
) -> list[CodecSpeed]:
    """Time each codec on this process alone, in turn, round after round, each with a copy just before it.

    Args:
        codecs: which.
        size: bytes of float32 numbers to work on.
        repeats: rounds that count, after one that warms up.
        track: gives back what it is given, and shows how far that is.
        device: where the tensors are.

    Returns:
        The copy first, then encode and decode of each codec; a codec that fails says why.
    """
    numbers = torch.randn(max(1, size // 4), generator=torch.Generator().manual_seed(0)).to(device)
    into = torch.zeros_like(numbers)
    size = numbers.nbytes
    taken: dict[pc.Codec, list[tuple[float, ...]]] = {codec: [] for codec in codecs}
    failed: dict[pc.Codec, str] = {}
    for codec in track([*taken] * (repeats + 1), "codecs"):
        try:
            taken[codec].append(_round(codec, numbers, into))
        except Exception as error:  # somebody's codec: the others are still worth measuring
            failed[codec] = f"{type(error).__name__}: {error}"
    speeds: list[CodecSpeed] = []
    copies: list[float] = []
    for codec, rounds in taken.items():
        copy, encode, decode = ((), (), ()) if codec in failed else zip(*rounds[1:], strict=True)
        copies += copy
        for what, seconds in (("encode", encode), ("decode", decode)):
            about = repr(codec), what, size, codec.wire_bytes(size // 4)
            speeds.append(CodecSpeed(*about, spread_of(seconds), ratios(seconds, copy), failed.get(codec, "")))
    copied = CodecSpeed("none", "copy", size, size, spread_of(copies), ratios(copies, copies))
    return [copied, *speeds] if speeds else []


def _round(codec: pc.Codec, numbers: Tensor, into: Tensor) -> tuple[float, float, float]:
    """Seconds of a copy, of encoding, and of decoding."""
    packet = codec.encode(numbers, KEY)
    return (
        _seconds(into.device, lambda: into.copy_(numbers)),
        _seconds(into.device, lambda: codec.encode(numbers, KEY)),
        _seconds(into.device, lambda: codec.accumulate(packet, into, 0.0, 1.0)),
    )


def _seconds(device: torch.device, run: Callable[[], object]) -> float:
    start = read_clock(device)
    result = run()
    seconds = read_clock(device) - start
    del result  # giving memory back is not timed
    return seconds
