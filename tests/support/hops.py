"""Random inputs for `Codec.hop` (decode, accumulate, encode), to compare fused kernels with the eager code."""

import itertools
import os
from dataclasses import dataclass

import torch
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st

from benchmarks.report.hop_cases import KEY, KINDS, draw_values
from benchmarks.report.hop_cases import disable_kernels as kernels_off
from ptcollect.codecs import Codec, Hop, Row
from ptcollect.kernels import gpu
from ptcollect.kernels.hop_layout import describe_hop

__all__ = ["KEY", "KINDS", "draw_values", "kernels_off"]  # the GPU report defines them, without hypothesis

GUARD = 24576.0  # surrounds every tensor, to catch writes out of bounds
LARGEST = torch.finfo(torch.float32).max


def seeded(examples):
    examples *= int(os.environ.get("EXAMPLES_FACTOR", "1"))
    return settings(
        max_examples=examples, derandomize=True, database=None, deadline=None, suppress_health_check=list(HealthCheck)
    )


def with_variants(strategy):
    """Draw a codec from `strategy`, or its variant for weights."""
    return st.builds(lambda codec, to_weights: codec._adapt(to_weights=to_weights), strategy, st.booleans())


@dataclass(frozen=True)
class Case:
    codec: Codec
    numel: int
    kind: str = "normal"
    seed: int = 0
    cuts: tuple[int, ...] = ()
    offset: int = 0
    dtype: torch.dtype = torch.float32
    carried: bool = True
    received: bool = True
    residual: str | None = "new"
    out: str | None = "new"
    keep: float = 0.5
    alpha: float = 0.5
    divisor: float = 0.75
    unit: float = 3.0
    carried_scale: float = 2.0
    waits: bool = False
    grain: int = 1  # tensors begin at multiples of it, in memory and in their row

    def build(self):
        """Return the `Hop` operands of this case, and their backing buffers, which have guard values at both ends."""
        buffers, grain = [], self.grain

        def scatter(seed, dtype=torch.float32):
            values = draw_values(self.kind, self.numel + self.offset, self.seed + seed).to(dtype)
            bounds = sorted({0, len(values), *((cut + seed) % len(values) // grain * grain for cut in self.cuts)})
            pieces = [values[a:b] for a, b in itertools.pairwise(bounds)]
            padded = [torch.nn.functional.pad(piece, (grain, grain), value=GUARD) for piece in pieces]
            buffers.extend(padded)
            return Row.over(*(each[grain:-grain] for each in padded))[self.offset :]

        hop = Hop(scatter(0, self.dtype), keep=self.keep, alpha=self.alpha, divisor=self.divisor, unit=self.unit)
        hop.carried, hop.carried_scale = scatter(1) if self.carried else None, self.carried_scale
        for piece in hop.carried.split() if self.carried else ():
            # torch may fuse this multiply-add, so its bits are defined only if the product does not overflow.
            piece[(piece * self.carried_scale).isinf()] /= self.carried_scale
        if self.received:
            with kernels_off():
                hop.received = self.codec.encode(draw_values(self.kind, self.numel, self.seed + 2), KEY)
        parked = self.residual == "over x" and self.dtype == torch.float32 and self.carried
        hop.residual = hop.x if parked else scatter(3) if self.residual else None
        hop.adds_residual = self.residual == "added"
        hop._waits = self.waits and (bool(self.residual) and self.keep != 0 if self.carried else hop.adds_residual)
        hop.out = hop.x if self.out == "over x" and not parked else scatter(4, self.dtype) if self.out else None
        return hop, buffers


def cases(codecs, max_numel=5000):
    return st.builds(
        Case,
        codecs,
        st.integers(1, 40) | st.integers(500, max_numel),
        st.sampled_from(KINDS),
        st.integers(0, 1000),
        st.lists(st.integers(0, max_numel), max_size=5).map(tuple),
        st.integers(0, 9),
        st.sampled_from([torch.float32, torch.bfloat16]),
        st.booleans(),
        st.booleans(),
        st.sampled_from([None, "new", "added", "over x"]),
        st.sampled_from([None, "new", "over x"]),
        st.sampled_from([1.0, 0.5, 0.3, 0.0]),
        st.sampled_from([1.0, 0.5, -0.125]),
        st.sampled_from([1.0, 0.75, 0.25]),
        st.sampled_from([1.0, 3.0]),
        st.sampled_from([1.0, 2.0]),
        st.booleans(),
    )


def assert_same_bits(got, expected):
    """Assert that two sequences of tensors are bitwise identical. All floating-point NaNs count as equal."""
    for a, b in zip(got, expected, strict=True):
        a, b = (x.masked_fill(x.isnan(), torch.nan) if x.is_floating_point() else x for x in (a, b))
        torch.testing.assert_close(a.view(torch.uint8), b.view(torch.uint8), rtol=0, atol=0)


def assert_matches_eager(case, run_kernel):
    hop, buffers = case.build()
    packet = run_kernel(case.codec, hop)
    assert packet is not None, "no kernel ran"
    hop, expected = case.build()
    with kernels_off():
        eager = case.codec.hop(hop, KEY)
    if not case.codec.fused_format.saturates:  # torch's plain casts have several NaNs
        packet, eager = (each.view(case.codec.dtype) for each in (packet, eager))
    assert_same_bits([packet, *buffers], [eager, *expected])
    assert all(each[0] == GUARD == each[-1] for each in buffers)


def find_variant(form, hop, *, encodes):
    """Return the compile-time options of the Triton kernel that runs `hop`."""
    return gpu.plan_hop(describe_hop(form, hop, encodes=encodes)).variant
