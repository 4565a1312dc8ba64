"""Tests that sqrt4 has the documented thresholds and payload, and that the "sqrt4" pipeline is stateless."""

import pytest
import torch

import ptcollect as pc
from tests.codecs.test_sqrt8 import either_way
from tests.support.codec_table import KEY, round_trip
from tests.support.hops import LARGEST, draw_values


def list_boundaries():
    """Return one block with the thresholds of sqrt4 and the floats on both sides of each.

    The block is so large that its phase is fitted to its largest element, which makes it 1/2. Its unit is 2**120.
    """
    thresholds = (torch.arange(8.0) + 0.5).square()
    below, above = (thresholds.nextafter(torch.tensor(end)) for end in (0.0, torch.inf))
    sizes = torch.cat([below, thresholds, above, torch.tensor([64.0])])
    return torch.cat([-sizes, sizes[sizes < 49]]) * 2.0**120


@either_way
def test_a_value_on_a_threshold_takes_the_level_below_it(mode):
    x = list_boundaries()
    codes = ((x.double().abs() / 2.0**120).sqrt() - 0.5).ceil()
    with mode():
        assert torch.equal(round_trip(pc.codecs.sqrt4(len(x)), x).double(), codes.square() * x.sign() * 2.0**120)


@either_way
def test_payload_holds_signed_headers_followed_by_two_codes_per_byte(mode):
    with mode():
        packet = pc.codecs.sqrt4(2).encode(torch.tensor([-1.0, 0, 0, 3, 0]), KEY)
    # The tops 1.0 and -3.0 in bfloat16, with the power 2 and phase 3 of 7; then a block of zeros.
    assert packet[:6].view(torch.uint16).tolist() == [0x3F80 | 3, 0xC040 | 3, 0]
    assert packet[6:].tolist() == [0x08, 0x80, 0]  # the codes -8, 0, 0, -8 and 0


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
    errors, is_outlier = run.trees[0] - mean, mean == 100
    assert errors[is_outlier].abs().max() <= 20  # its levels are 80, 96 and 112, and it is encoded twice
    assert errors[~is_outlier].norm() < 0.08 * mean.norm()
    assert run.states == [{}] * 4
    assert run.bytes == pc.simulate("int4", grads, nodes=nodes, backend=backend).bytes


@pytest.mark.parametrize("scale", [2.0**15, 2.0**16])
def test_power_of_two_loss_scale_gives_bitwise_identical_results(scale):
    grads = [draw_values("normal", 1000, rank) for rank in range(3)]
    scaled = pc.simulate("sqrt4", [grad * scale for grad in grads], loss_scale=scale)
    assert torch.equal(scaled.trees[0] / scale, pc.simulate("sqrt4", grads).trees[0])
