"""Tests that the sqrt8 codec has the documented thresholds, and that the "sqrt8" pipeline is stateless."""

import contextlib
from unittest import mock

import pytest
import torch

import ptcollect as pc
from tests.support.codec_table import KEY
from tests.support.hops import draw_values, kernels_off

either_way = pytest.mark.parametrize("mode", [contextlib.nullcontext, kernels_off], ids=["fused", "eager"])


def list_boundaries():
    """Return one block with the thresholds of sqrt8 and the floats on both sides of each.

    The block is so large that its phase is 1/2. Its unit is 2**113.
    """
    thresholds = (torch.arange(127.0) + 0.5).square()
    below, above = (thresholds.nextafter(torch.tensor(end)) for end in (0.0, torch.inf))
    sizes = torch.cat([below, thresholds, above, torch.tensor([127.0**2])])
    return torch.cat([sizes, -sizes]) * 2.0**113


@either_way
def test_a_value_on_a_threshold_takes_the_code_below_it(mode):
    x = list_boundaries()
    roots = (x.double().abs() / 2.0**113).sqrt()
    with mode():
        packet = pc.codecs.sqrt8(len(x)).encode(x, KEY)
    assert torch.equal(packet[4:].view(torch.int8).double(), (roots - 0.5).ceil() * x.sign())


@pytest.mark.parametrize("error", [-0.45, 0.45])
def test_an_inexact_root_gives_the_same_codes(error):
    x = list_boundaries()
    with kernels_off():
        exact = pc.codecs.sqrt8(len(x)).encode(x, KEY)
        with mock.patch("torch.sqrt", lambda sizes: sizes.sqrt() + error):
            assert torch.equal(pc.codecs.sqrt8(len(x)).encode(x, KEY), exact)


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
