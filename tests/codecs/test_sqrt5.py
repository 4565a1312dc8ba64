"""Tests of what sqrt5 does not share with sqrt4: its thresholds, its packing, and its format for weights."""

import pytest
import torch

import ptcollect as pc
from tests.codecs.test_sqrt8 import either_way
from tests.support.codec_table import KEY, round_trip
from tests.support.hops import LARGEST, draw_values


def list_boundaries():
    """Return one block with the thresholds of sqrt5 and the floats on both sides of each.

    The block is so large that its phase is fitted to its largest element, which makes it 1/2. Its unit is 2**118.
    """
    thresholds = (torch.arange(16.0) + 0.5).square()
    below, above = (thresholds.nextafter(torch.tensor(end)) for end in (0.0, torch.inf))
    sizes = torch.cat([below, thresholds, above, torch.tensor([256.0])])
    block = torch.cat([-sizes, sizes[sizes < 225]]) * 2.0**118
    return torch.nn.functional.pad(block, (0, -len(block) % 8))


@either_way
def test_a_value_on_a_threshold_takes_the_level_below_it(mode):
    x = list_boundaries()
    codes = ((x.double().abs() / 2.0**118).sqrt() - 0.5).ceil()
    with mode():
        assert torch.equal(round_trip(pc.codecs.sqrt5(len(x)), x).double(), codes.square() * x.sign() * 2.0**118)


@either_way
def test_payload_holds_signed_headers_followed_by_eight_codes_per_five_bytes(mode):
    with mode():
        packet = pc.codecs.sqrt5(8).encode(torch.tensor([-1.0, -1, 0, 0, 0, 0, 0, -1, 3]), KEY)
    # The tops 1.0 and -3.0 in bfloat16, with the power 2 and phase 3 of 7.
    assert packet[:4].view(torch.uint16).tolist() == [0x3F80 | 3, 0xC040 | 3]
    assert packet[4:].tolist() == [0x10, 0x02, 0, 0, 0x80, 0x10, 0]  # code -16 sets bits 4, 9, 39 and 44


@either_way
@pytest.mark.parametrize("sign", [1, -1])
def test_the_largest_floats_saturate_with_their_signs(mode, sign):
    """Their top cannot be rounded up, so they lie beyond the last code."""
    x = sign * LARGEST * torch.tensor([1, 0.5, 0.999, 0.99, -0.9, -0.99, 0.9, 0.97])
    with mode():
        ratios = round_trip(pc.codecs.sqrt5(), x) / x
    assert ((ratios > 0.78) & (ratios < 1.1)).all()


@pytest.mark.parametrize(("nodes", "backend"), [(None, "gloo"), (None, "nccl"), (2, "nccl")])
def test_the_short_name_has_half_the_error_of_sqrt4_and_no_state(nodes, backend):
    grads = [draw_values("normal", 2**15, rank) for rank in range(4)]
    mean = torch.stack(grads).double().mean(0)
    five, four = (pc.simulate(name, grads, nodes=nodes, backend=backend) for name in ("sqrt5", "sqrt4"))
    assert five.trees[0].dist(mean) < 0.52 * four.trees[0].dist(mean)
    assert five.states == [{}] * 4


def test_weights_are_sent_as_by_sqrt8():
    weights = [0.02 * draw_values("normal", 4096, rank) for rank in range(3)]
    codecs = pc.codecs.sqrt5(), pc.codecs.sqrt8(32)
    five, eight = (pc.simulate(pc.chain(pc.local_sgd(1), pc.compress(name), pc.average()), weights) for name in codecs)
    assert torch.equal(five.trees[0], eight.trees[0])
    assert five.bytes == eight.bytes


@pytest.mark.parametrize("nodes", [None, 2])
def test_rows_with_an_odd_number_of_short_blocks_keep_their_headers_aligned(nodes):
    for numel in range(8, 400, 24):
        grads = [draw_values("normal", numel, rank) for rank in range(4)]
        mean = torch.stack(grads).double().mean(0)
        assert pc.simulate("sqrt5", grads, nodes=nodes, backend="nccl").trees[0].dist(mean) < 0.15 * mean.norm()


@pytest.mark.parametrize(
    "text",
    [
        'chain(bucketize(), compress("sqrt5"), broadcast())',
        'chain(local_sgd(1), bucketize(), shard(), compress("sqrt5"), average())',
    ],
)
def test_small_weights_share_no_block_with_large_ones(text):
    leaves = [(1e-4 if index % 2 else 100) * draw_values("normal", 96, index) for index in range(8)]
    results = pc.simulate(pc.parse(text), [leaves] * 4, nodes=2).trees[0]
    assert all(result.dist(leaf) < 0.02 * leaf.norm() for result, leaf in zip(results, leaves, strict=True))
