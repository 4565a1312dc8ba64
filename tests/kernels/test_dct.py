"""Test that the kernel for the cosine transform of tiles is bitwise identical to the eager code."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ptcollect.kernels.dct import try_dct
from ptcollect.transforms.orthonormal import product, round_matrix
from ptcollect.transforms.tiles import Tiles, _round_cosines
from tests.support.hops import KINDS, assert_same_bits, draw_values, kernels_off, seeded

SIDES = st.sampled_from([1, 16, 48, 64, 128]) | st.integers(1, 70)
SHAPES = st.tuples(st.integers(1, 5), st.integers(1, 7), SIDES, SIDES).filter(lambda shape: shape[2:] != (1, 1))


@pytest.fixture(autouse=True)
def _enable_kernels(monkeypatch):
    monkeypatch.delenv("PTCOLLECT_KERNELS", raising=False)


def transform_eagerly(tiles, inverse):
    with kernels_off():
        return Tiles(basis="dct")._change_basis(tiles, back=inverse).flatten()


@seeded(100)
@given(SHAPES, st.sampled_from(KINDS), st.booleans())
def test_fused_dct_matches_eager_bitwise(shape, kind, inverse):
    tiles = draw_values(kind, torch.Size(shape).numel(), sum(shape)).view(shape)
    before = tiles.clone()
    fused = try_dct(tiles, _round_cosines, inverse=inverse)
    assert_same_bits([fused.flatten(), tiles], [transform_eagerly(before, inverse), before])


@pytest.mark.parametrize("inverse", [False, True])
@pytest.mark.parametrize("shape", [(11, 13, 64, 64), (61, 59, 3, 50)])
def test_multithreaded_dct_matches_eager_bitwise(shape, inverse, monkeypatch):
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    tiles = draw_values("normal", torch.Size(shape).numel(), 0).view(shape)
    assert_same_bits([try_dct(tiles, _round_cosines, inverse=inverse).flatten()], [transform_eagerly(tiles, inverse)])


def test_kernel_matches_the_matrix_product_for_an_asymmetric_basis():
    matrix = draw_values("normal", 32 * 32, 0).view(32, 32).double()
    tiles = draw_values("normal", 32 * 32, 1).view(1, 1, 32, 32)
    fused = try_dct(tiles, lambda _: round_matrix(matrix), inverse=True)
    assert torch.equal(fused, product(product(tiles, matrix).mT, matrix).mT)


@pytest.mark.parametrize("kind", [{"dtype": torch.float64}, {"device": "meta"}])
def test_float64_and_meta_tensors_fall_back_to_eager(kind):
    assert try_dct(torch.ones(1, 1, 4, 4, **kind), _round_cosines, inverse=False) is None
