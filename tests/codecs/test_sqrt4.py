"""Tests that sqrt4 has the documented quantization levels and payload, and that the "sqrt4" pipeline is stateless."""

import pytest
import torch

import ptcollect as pc
from tests.codecs.test_sqrt8 import either_way
from tests.support.codec_table import KEY, round_trip
from tests.support.hops import LARGEST, draw_values

LEVELS = torch.tensor([0.0, 1, 6, 15, 28, 45, 66, 91, 120])
STARTS = torch.tensor([0.0, 3, 10, 21, 36, 55, 78, 105]) + 0.125  # of each level above 0


def list_boundaries():
    """Return test inputs at the rounding boundaries of the sqrt4 codec.

    They are the quantization levels, the rounding thresholds, and the float just below each threshold. Together they
    form one quantization block with a scale of 1.
    """
    sizes = torch.cat([LEVELS, STARTS, STARTS.nextafter(LEVELS[0])])
    return torch.cat([-sizes, sizes[(sizes > 0) & (sizes <= 91)]])


@either_way
@pytest.mark.parametrize("scale", [1.0, -1.0, 2.0**-119, -(2.0**121)])
def test_values_round_to_the_expected_quantization_level(mode, scale):
    x = list_boundaries()
    expected = LEVELS[(x.abs()[:, None] >= STARTS).sum(1)] * x.sign()
    with mode():
        assert torch.equal(round_trip(pc.codecs.sqrt4(len(x)), x * scale), expected * scale)


@either_way
def test_payload_holds_signed_scales_followed_by_two_codes_per_byte(mode):
    with mode():
        packet = pc.codecs.sqrt4(2).encode(torch.tensor([-120.0, 6, 240, 30, 0]), KEY)
    assert packet[:6].view(torch.bfloat16).tolist() == [1, -2, 0]
    assert packet[6:].tolist() == [0x28, 0xD8, 0]  # the codes -8, 2, -8, -3 and 0


@either_way
@pytest.mark.parametrize("block", [32, 7])
def test_equal_magnitudes_of_both_signs_are_preserved(mode, block):
    x = draw_values("normal", 1001, 0).sign()
    with mode():
        torch.testing.assert_close(round_trip(pc.codecs.sqrt4(block), x), x, rtol=2**-8, atol=0)


@either_way
def test_the_largest_floats_saturate_with_their_signs(mode):
    x = torch.tensor([LARGEST, -LARGEST, LARGEST, -0.99 * LARGEST])
    with mode():
        ratios = round_trip(pc.codecs.sqrt4(2), x) / x
    assert ((ratios > 0.74) & (ratios <= 1)).all()


@either_way
@pytest.mark.parametrize(("nodes", "backend"), [(None, "gloo"), (None, "nccl"), (2, "nccl")])
def test_small_gradients_survive_beside_an_outlier(mode, nodes, backend):
    grads = [1 + draw_values("normal", 1024, rank).abs() for rank in range(4)]
    for grad in grads:
        grad[::32], grad[1::32] = 100, 0
    with mode():
        run = pc.simulate("sqrt4", grads, nodes=nodes, backend=backend)
    mean = torch.stack(grads).double().mean(0)
    assert torch.equal(run.trees[0].sign().double(), mean.sign())
    assert (run.trees[0] - mean).norm() < 0.08 * mean.norm()
    assert run.states == [{}] * 4
    assert run.bytes == pc.simulate("int4", grads, nodes=nodes, backend=backend).bytes


@pytest.mark.parametrize("scale", [2.0**15, 2.0**16])
def test_power_of_two_loss_scale_gives_bitwise_identical_results(scale):
    grads = [draw_values("normal", 1000, rank) for rank in range(3)]
    scaled = pc.simulate("sqrt4", [grad * scale for grad in grads], loss_scale=scale)
    assert torch.equal(scaled.trees[0] / scale, pc.simulate("sqrt4", grads).trees[0])
