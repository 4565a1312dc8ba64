"""Tests of the sparsifying codecs `topk` and `randk`."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.codecs.payloads import C, loss, real
from tests.support.codec_table import KEY, round_trip

# topk ---------------------------------------------------------------------------------------------------------------


def positions_sent(codec: pc.Codec, x: Tensor) -> list[int]:
    """Return the indices in the encoded payload, which include selected elements whose value is zero."""
    width = 1 if x.numel() <= 256 else 2 if x.numel() <= 65536 else 4
    k = codec.wire_bytes(x.numel()) // (width + 4)
    head = bytes(codec.encode(x, KEY)[: k * width].tolist())
    return [int.from_bytes(head[i : i + width], "little") for i in range(0, len(head), width)]


def largest_by_sorting(x: Tensor, k: int) -> list[int]:
    """Return the sorted indices of the `k` largest magnitudes; ties go to the lower index."""
    return sorted(x.abs().sort(descending=True, stable=True).indices[:k].tolist())


def spikes(numel: int, where: Any) -> Tensor:
    x = torch.zeros(numel)
    x[where] = torch.arange(len(x[where]), dtype=torch.float32) % 7 + 5
    return x


LARGE = 200_000  # from 131072 elements on a threshold may come from every third element or so
ADVERSARIES = {
    "normal": real(LARGE, 19),
    "small": real(100, 19),
    "constant": torch.full((LARGE,), -2.0),
    "zeros": torch.zeros(LARGE),
    "one spike": spikes(LARGE, slice(77_777, 77_778)),
    "spike at the end": spikes(LARGE, slice(LARGE - 1, LARGE)),
    "ascending": torch.arange(1.0, LARGE + 1),
    "descending": torch.arange(1.0, LARGE + 1).flip(0),
    "many duplicates": torch.randint(0, 4, (LARGE,), generator=torch.Generator().manual_seed(1)).float() - 2,
    "large ones at every third": spikes(LARGE, slice(0, 3 * 1000, 3)),
    "large ones between them": spikes(LARGE, slice(1, LARGE, 3)),
    "half zeros": real(LARGE, 21) * (torch.arange(LARGE) % 2),
    "one repeated beside larger": torch.cat([torch.ones(LARGE - 5), torch.full((5,), 3.0)]),
    "one huge block": real(LARGE, 31) * (1 + 1e6 * (torch.arange(LARGE) // 2048 == 40)),
    "many ties at the threshold": torch.cat([torch.ones(LARGE // 2), torch.full((LARGE // 100,), 2.0)]).repeat(2)[
        :LARGE
    ],
    "subnormal": real(LARGE, 23) * 1e-40,
    "huge": real(LARGE, 25).clamp(-3, 3) * 1e38,
}


@pytest.mark.parametrize("name", ADVERSARIES)
def test_topk_selects_the_same_elements_as_sorting(name):
    x = ADVERSARIES[name]
    for ratio in (0.0001, 0.01, 0.1):
        k = max(1, math.floor(ratio * x.numel() + 0.5))
        codec = C.topk(ratio)
        want = largest_by_sorting(x, k)
        assert positions_sent(codec, x) == want
        decoded = torch.zeros_like(x)
        decoded[want] = x[want]
        assert torch.equal(round_trip(codec, x), decoded)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_topk_treats_nan_as_the_largest_magnitude(dtype):
    for numel, bad in ((10, [3]), (1000, [0, 999]), (LARGE, [5, 77_777, LARGE - 1]), (LARGE, range(0, LARGE, 3))):
        x = real(numel, 33, dtype)
        x[list(bad)] = -math.nan
        k = max(1, math.floor(0.01 * numel + 0.5))
        first = sorted(bad)[:k]
        rest = largest_by_sorting(x.nan_to_num(0.0), k - len(first))
        assert positions_sent(C.topk(0.01), x.float()) == sorted([*first, *rest])
        assert round_trip(C.topk(0.01), x)[first].isnan().all()


def test_topk_sends_exactly_k():
    assert (round_trip(C.topk(0.1), real(100)) != 0).sum() == 10  # epfml/powersgd#5
    for numel, ratio, k in ((1, 0.01, 1), (49, 0.01, 1), (150, 0.01, 2), (3, 0.5, 2), (7, 1.0, 7), (1000, 0.0004, 1)):
        assert (round_trip(C.topk(ratio), real(numel)) != 0).sum() == k
        assert (round_trip(C.randk(ratio), real(numel)) != 0).sum() == k


def test_topk_breaks_ties_by_lowest_index():
    assert round_trip(C.topk(0.5), torch.tensor([1.0, -1.0, 1.0, -1.0])).tolist() == [1.0, -1.0, 0.0, 0.0]
    assert round_trip(C.topk(0.5), torch.tensor([1.0, 2.0, -1.0, 1.0])).tolist() == [1.0, 2.0, 0.0, 0.0]


@pytest.mark.parametrize(("numel", "width"), [(256, 1), (257, 2), (65536, 2), (65537, 4)])
def test_topk_indices_use_the_narrowest_integer_type(numel, width):
    codec = C.topk(4 / numel)
    assert codec.wire_bytes(numel) == 4 * (width + 4)
    x = torch.zeros(numel)
    indices = sorted({0, 1, numel // 2 + 1, numel - 1})
    x[indices] = torch.tensor([5.0, -6.0, 7.0, -8.0])
    assert torch.equal(round_trip(codec, x), x)


def test_topk_error_reaches_the_contraction_bound_only_for_constant_input():
    for seed, numel, ratio in ((0, 100, 0.1), (1, 1000, 0.01), (2, 65537, 0.01), (3, 7, 0.5)):
        d, k = numel, max(1, math.floor(ratio * numel + 0.5))
        x = real(numel, seed, torch.float64)
        assert float((loss(C.topk(ratio), x) ** 2).sum()) < (1 - k / d) * float(x.norm()) ** 2
        constant = torch.full((numel,), 3.0)
        assert float((loss(C.topk(ratio), constant) ** 2).sum()) == 9 * (d - k)


def test_topk_compresses_selected_values_with_the_values_codec():
    x = real(1000, 27)
    codec = C.topk(0.1, values="int8")
    assert codec == C.topk(0.1, values=C.int8())
    decoded, indices = round_trip(codec, x), largest_by_sorting(x, 100)
    s = float(x.abs().max())
    assert torch.equal((decoded != 0).nonzero().view(-1), torch.tensor(indices))
    assert ((decoded - x)[indices].abs() <= s / 254 * 1.0001).all()
    assert codec.wire_bytes(1000) == 200 + 104


# randk --------------------------------------------------------------------------------------------------------------


def test_randk_preserves_k_elements_and_zeros_the_rest():
    x = real(50, 29)
    for step in range(20):
        decoded = round_trip(C.randk(0.2), x, replace(KEY, step=step))
        is_kept = decoded != 0
        assert is_kept.sum() == 10
        assert torch.equal(decoded[is_kept], x[is_kept])
        scaled = round_trip(C.randk(0.2, unbiased=True), x, replace(KEY, step=step))
        assert torch.allclose(scaled, decoded * 5, rtol=1e-6)


def test_randk_samples_indices_uniformly():
    # Each position is kept with probability k/d: over N keys a binomial count, 5 deviations from N k/d at most.
    d, k, N = 40, 8, 1500
    x = torch.ones(d)
    counts = sum(round_trip(C.randk(k / d), x, C.Key(i, "w", i % 3, i % 2)).double() for i in range(N))
    deviation = math.sqrt(N * k / d * (1 - k / d))
    assert counts.sum() == N * k
    assert (counts - N * k / d).abs().max() <= 5 * deviation
    # Pairs too: positions are drawn without replacement, and not as a run of neighbours.
    pair_count = sum(float(round_trip(C.randk(k / d), x, C.Key(i, "w", 0, 0))[:2].prod()) for i in range(N))
    p = k / d * (k - 1) / (d - 1)
    assert abs(pair_count - N * p) <= 5 * math.sqrt(N * p * (1 - p))


def test_topk_indices_beyond_int32_take_eight_bytes():
    codec, numel = pc.codecs.topk(1e-12), 2**31 + 9
    assert (codec.wire_bytes(2**31), codec.wire_bytes(numel)) == (4 + 4, 8 + 4)
    assert codec.positions(torch.tensor([numel - 1]).view(torch.uint8), numel).tolist() == [numel - 1]
