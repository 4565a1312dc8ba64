"""Test that the kernel for top-k of a whole tensor selects the same elements as a stable sort."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ptcollect.kernels.largest import try_largest
from tests.support.hops import KINDS, draw_values, seeded

DTYPES = [torch.float32, torch.float64]


@pytest.fixture(autouse=True)
def _enable_kernels(monkeypatch):
    monkeypatch.delenv("PTCOLLECT_KERNELS", raising=False)


def assert_matches_sort(x, k):
    assert torch.equal(try_largest(x, k), x.abs().argsort(descending=True, stable=True)[:k].sort().values)


@seeded(200)
@given(st.sampled_from(KINDS), st.integers(1, 100) | st.integers(8000, 60000), st.floats(0, 1), st.sampled_from(DTYPES))
def test_topk_indices_match_a_stable_sort(kind, numel, ratio, dtype):
    assert_matches_sort(draw_values(kind, numel, numel).to(dtype), max(1, int(ratio * numel)))


@pytest.mark.parametrize("dtype", DTYPES)
def test_topk_is_exact_when_the_sampled_elements_are_unrepresentative(dtype):
    x = draw_values("normal", 3 * 8192, 0).to(dtype)
    x[::3] *= 1e6  # exactly the sampled elements
    for k in (10, 3000, 20000):
        assert_matches_sort(x, k)


@pytest.mark.parametrize("dtype", DTYPES)
def test_topk_ranks_all_nans_equally_and_above_infinity(dtype):
    x = torch.tensor([0x7F800000, 0x7FC00000, 0, 0x7FC00002, -1], dtype=torch.int32).view(torch.float32).to(dtype)
    assert try_largest(x, 2).tolist() == [1, 3]


def test_strided_and_bfloat16_tensors_fall_back_to_eager():
    assert try_largest(torch.ones(8)[::2], 2) is None
    assert try_largest(torch.ones(8, dtype=torch.bfloat16), 2) is None
