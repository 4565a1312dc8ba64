"""Tests that the sqrt8 codec rounds to the nearest signed square, and that the "sqrt8" pipeline is stateless."""

import contextlib

import pytest
import torch

import ptcollect as pc
from tests.support.codec_table import round_trip
from tests.support.hops import draw_values, kernels_off

LEVELS = torch.tensor([code * abs(code) for code in range(-127, 128)], dtype=torch.float64)
either_way = pytest.mark.parametrize("mode", [contextlib.nullcontext, kernels_off], ids=["fused", "eager"])


def list_boundaries():
    """Return test inputs at the rounding boundaries of the sqrt8 codec.

    They are the quantization levels, the midpoints between levels, and the floats on both sides of each midpoint.
    Together they form one quantization block with a scale of 1.
    """
    levels = LEVELS.float()
    midpoints = (levels[1:] + levels[:-1]) / 2
    return torch.cat([levels, midpoints, midpoints.nextafter(levels[0]), midpoints.nextafter(levels[-1])])


@either_way
@pytest.mark.parametrize("scale", [1.0, 2.0**-110, 2.0**113])
def test_each_value_becomes_the_nearest_level_and_ties_go_toward_zero(mode, scale):
    x = list_boundaries()
    by_magnitude = LEVELS[LEVELS.abs().argsort()]
    expected = by_magnitude[(x.double()[:, None] - by_magnitude).abs().argmin(1)]
    with mode():
        assert torch.equal(round_trip(pc.codecs.sqrt8(len(x)), x * scale).double(), expected * scale)


def test_a_square_root_accurate_to_18_bits_gives_the_same_codes_as_an_exact_one():
    roots = torch.arange(127**2 + 1, dtype=torch.float64).sqrt()
    codes = pc.codecs.sqrt8().quantised(roots.square().float()[None])[1][0]
    for error in (-(2.0**-18), 2.0**-18):
        assert torch.equal((roots * (1 + error)).round(), codes.double())


@either_way
@pytest.mark.parametrize("nodes", [None, 2])
def test_small_gradients_survive_beside_an_outlier(mode, nodes):
    grads = [1 + draw_values("normal", 1024, rank).abs() for rank in range(4)]
    for grad in grads:
        grad[::256] = 1000
    with mode():
        run = pc.simulate("sqrt8", grads, nodes=nodes)
    mean = torch.stack(grads).double().mean(0)
    assert ((run.trees[0] - mean).abs() <= 2.1 * (1000 * mean).sqrt() / 127).all()  # two encodings
    assert run.states == [{}] * 4
    assert run.bytes == pc.simulate("int8", grads, nodes=nodes).bytes


@either_way
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
def test_an_overflow_propagates_to_all_ranks_without_affecting_other_tensors(mode, value):
    trees = [{"a": draw_values("normal", 300, rank), "zeros": torch.zeros(300)} for rank in range(3)]
    trees[1]["a"][-1] = value
    with mode():
        results = pc.simulate("sqrt8", trees).trees
    for tree in results:
        assert tree["a"][-1].isnan()
        assert not tree["zeros"].any()


@pytest.mark.parametrize("scale", [2.0**15, 2.0**16])  # the root of an odd power of two is not exact
def test_power_of_two_loss_scale_gives_bitwise_identical_results(scale):
    grads = [draw_values("normal", 1000, rank) for rank in range(3)]
    scaled = pc.simulate("sqrt8", [grad * scale for grad in grads], loss_scale=scale)
    assert torch.equal(scaled.trees[0] / scale, pc.simulate("sqrt8", grads).trees[0])
