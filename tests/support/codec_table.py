"""Shared inputs of the compression tests: codecs, reducers, sample gradients, and a gradient conservation check.

Append a row for each new codec to `SIZES`; `tests/codecs/test_codecs.py` fails while one is missing.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

import ptcollect as pc
from tests.support import oracle
from tests.support.tables import PLAIN_MEANS

C = pc.codecs

# Expected encoded bytes, derived from the formats: values, indices, a float32 scale per block, 8 bytes of seed.
SIZES: dict[pc.Codec, tuple[int, int, int, int]] = {  # for 1, 9, 1000 and 65537 elements
    C.bf16(): (2, 18, 2000, 131074),
    C.fp16(): (2, 18, 2000, 131074),
    C.fp8(): (5, 13, 1016, 65537 + 4 * 257),
    C.sqrt8(): (5, 13, 1016, 65537 + 4 * 257),
    C.sqrt4(): (1 + 2, 5 + 2, 500 + 2 * 32, 32769 + 2 * 2049),
    C.int8(): (5, 13, 1016, 65537 + 4 * 257),
    C.int8(stochastic=True): (5, 13, 1016, 65537 + 4 * 257),
    C.int4(): (5, 9, 500 + 4 * 16, 32769 + 4 * 1025),
    C.int4(stochastic=True): (5, 9, 500 + 4 * 16, 32769 + 4 * 1025),
    C.sign(): (5, 6, 129, 8193 + 8),
    C.ternary(): (5, 7, 254, 16385 + 8),
    C.ternary(stochastic=True): (5, 7, 254, 16385 + 8),
    C.topk(0.2): (1 + 4, 2 + 8, 200 * 6, 13107 * 8),
    C.topk(0.2, values="int8"): (1 + 5, 2 + 6, 400 + 204, 13107 * 4 + 13107 + 4 * 52),
    C.randk(0.3): (8 + 4, 8 + 12, 8 + 1200, 8 + 4 * 19661),
    # Two indices per chunk of 8: one byte for their two low bits each, and one byte for the high bits.
    C.topk(0.25, chunk=8): (1 + 4, 2 + 1 + 3 * 4, 125 * 2 + 250 * 4, 8192 * 2 + 1 + 16385 * 4),
    C.topk(0.25, chunk=8, values="int2"): (1 + 2 + 1, 3 + 4 + 1, 250 + 250 + 63, 16385 + 8193 * 2 + 4097),
    C.int2(): (1 + 2, 3 + 2, 250 + 16, 16385 + 2 * 513),
    C.fp4(): (1 + 2, 5 + 2, 500 + 16, 32769 + 2 * 513),
    C.fp4("e3m0"): (1 + 2, 5 + 2, 500 + 16, 32769 + 2 * 513),
    C.rotated(C.int4(stochastic=True)): (5, 9, 500 + 4 * 16, 32769 + 4 * 1025),
    C.rotated("int2", block=8): (1 + 2, 3 + 2, 250 + 16, 16385 + 2 * 513),
    C.sqrt5(): (2 + 2, 7 + 2, 625 + 2 * 32, 32769 + 8193 + 2 * 2049),
}
CODECS = tuple(SIZES)
REDUCERS = tuple(mean for mean in PLAIN_MEANS if not mean.native and mean != pc.average())
"""The means that take any codec, except `average`, which tests/reducers/test_average.py runs with each."""


def feedback(*stages: Any) -> pc.Pipeline:
    return pc.chain(pc.error_feedback(), *stages)


KEY = C.Key(step=0, path="w", rank=0, hop=0)


def round_trip(codec: pc.Codec, x: Tensor, key: C.Key = KEY) -> Tensor:
    return codec.decode(codec.encode(x, key), x.numel(), x.dtype)


def gradients(rank: int, step: int) -> dict[str, Tensor]:
    """Return a dict of seeded random gradients of various shapes and dtypes, for one rank and step.

    Three of the tensors are large enough for `low_rank(2)` to compress them.
    """
    generator = torch.Generator().manual_seed(zlib.crc32(f"{rank}/{step}".encode()))

    def new(*shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
        return torch.randn(shape, generator=generator, dtype=torch.float64).to(dtype)

    return {
        "conv": new(5, 2, 3),
        "double": new(4, dtype=torch.float64),
        "empty": new(0, 3),
        "half": new(6, 6, dtype=torch.bfloat16),
        "matrix": new(7, 6).T,
        "scalar": new(),
        "steps": torch.randint(-9, 10, (3,), generator=generator),
        "strided": new(19)[::2],
    }


def residuals(state: Mapping[str, Any]) -> list[tuple[str, Tensor]]:
    """Return a ``(parameter path, residual)`` pair for every error-feedback residual in `state`."""
    found: list[tuple[str, Tensor]] = []
    for key, value in state.items():
        if key == "residual":
            found += value.items()
        elif isinstance(value, dict):
            found += residuals(value)
    return found


def same_data(one: object, other: object) -> bool:
    """Return whether two states, or nested lists and dicts of tensors, are bitwise identical."""
    if isinstance(one, (list, tuple)) and isinstance(other, (list, tuple)):
        return len(one) == len(other) and all(map(same_data, one, other))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(same_data(one[key], other[key]) for key in one)
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        return one.dtype == other.dtype and one.shape == other.shape and oracle.bits(one) == oracle.bits(other)
    return type(one) is type(other) and one == other


@dataclass
class Books:
    """Accumulates gradients and results in float64, to check that error feedback conserves the gradients.

    The invariant is: n * sum of results + sum of residuals = sum of gradients. For its tolerance, let S be the sum over
    ranks of the step's largest |gradient| + |residual|. In units of summed inputs, every rounded intermediate is a
    partial sum, a decoded partial sum, or their difference, and so is at most 2 S. An element is encoded at most n
    times before the result is. Each encoding costs a subtraction, a residual update, and up to two additions of decoded
    values, which gives 8n roundings of S * eps/2. Adding the residuals costs 1 rounding; the result's division,
    subtraction, residual update and decoding cost 8; the cast to a low-precision leaf costs 2. The total is (8n + 11)
    eps/2 S per step, summed over the steps.

    Under `low_rank` the intermediates are entries of Q, which are at most sqrt(rows) times as large, and each product P
    Q^T is summed over `rank` columns with rank + 1 roundings.

    If decay b, mix m and keep k of `error_feedback` are not 1, 1 and 0, the sums decay by a = 1 - m (1 - b) per step,
    and the invariant is (m - k) n * results + residuals = m * gradients. That costs 6 more roundings.
    """

    n: int
    rank: int = 0
    memory: tuple[float, float, float] = (1.0, 1.0, 0.0)
    given: dict[str, Tensor] = field(default_factory=dict)
    arrived: dict[str, Tensor] = field(default_factory=dict)
    sizes: float = 0.0

    def step(self, trees: Sequence[Mapping[str, Tensor]], states: Sequence[Any], results: Sequence[Any]) -> None:
        """Record one step, given each rank's input gradients, its state before the step, and its result."""
        decay, mix, keep = self.memory
        fading = 1 - mix * (1 - decay)
        for path, leaf in results[0].items():
            if trees[0][path].is_floating_point():
                total = sum(tree[path].double() for tree in trees)
                self.given[path] = fading * self.given.get(path, 0) + mix * total
                self.arrived[path] = fading * self.arrived.get(path, 0) + (mix - keep) * self.n * leaf.double()
        for tree, state in zip(trees, states, strict=True):
            self.sizes += max(float(leaf.abs().max()) for leaf in tree.values() if leaf.numel())
            self.sizes += max([float(leaf.abs().max()) for _, leaf in residuals(state) if leaf.numel()], default=0.0)

    def bound(self, leaf: Tensor) -> float:
        dtype = torch.float64 if leaf.dtype == torch.float64 else torch.float32
        growth = self.rank * (self.rank + 1) * 7**0.5 if self.rank else 1.0  # 7: rows of the tallest matrix, at most
        return (8 * self.n + 11 + 6 * (self.memory != (1, 1, 0))) * oracle.eps(dtype) / 2 * self.sizes * growth

    def gap(self, states: Sequence[Any]) -> dict[str, Tensor]:
        """Return the conservation error by parameter path: accumulated results plus residuals minus gradients."""
        gaps = {path: self.arrived[path] - self.given[path] for path in self.given}
        for state in states:
            for path, leaf in residuals(state):
                gaps[path] = gaps[path] + leaf.double()
        return gaps

    def check(self, states: Sequence[Any], like: Mapping[str, Tensor]) -> None:
        for path, gap in self.gap(states).items():
            off = float(gap.abs().max()) if gap.numel() else 0.0
            assert off <= self.bound(like[path]), f"{path}: off by {off:.3g}, allowed {self.bound(like[path]):.3g}"


def run(
    pipeline: pc.Pipeline,
    n: int,
    steps: int,
    books: Books | None = None,
    states: list[Any] | None = None,
    *,
    first: int = 0,
    make: Any = gradients,
    **setting: Any,
) -> tuple[list[Any], Books]:
    """Simulate `steps` steps from step `first` on `n` ranks, and return the states and the accumulated totals.

    Assert that all ranks get bitwise identical results, and that integer means are exact.
    """
    books = Books(n) if books is None else books
    states = [pipeline.init(make(rank, 0)) for rank in range(n)] if states is None else states
    for step in range(first, first + steps):
        trees = [make(rank, step) for rank in range(n)]
        ran = pc.simulate(pipeline, trees, states, **setting)
        books.step(trees, states, ran.trees)
        states = ran.states
        for rank in range(1, n):
            assert oracle.same_bits(ran.trees[rank], ran.trees[0]), f"rank {rank} ends with other bits in step {step}"
        for path, leaf in ran.trees[0].items():
            if not leaf.dtype.is_floating_point:
                sums = sum(tree[path] for tree in trees)
                assert leaf.tolist() == [round(float(total) / n) for total in sums.tolist()]
    return states, books
