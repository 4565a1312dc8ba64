"""Tests of the rounding that the sqrt codecs share: its format against a float64 oracle, and its lack of bias."""

import pytest
import torch

import ptcollect as pc
from tests.codecs.test_sqrt8 import either_way
from tests.support.codec_table import KEY, round_trip
from tests.support.hops import draw_values, kernels_off

C = pc.codecs
for_each_codec = pytest.mark.parametrize("codec", [C.sqrt8(), C.sqrt5(), C.sqrt4()], ids=repr)
POWERS = torch.tensor([2.0, 4, 8, 4], dtype=torch.float64)  # by mode
UNITS = {
    "sqrt8": [127**2, 127**4, 127**8],
    "sqrt5": [256, 15**4 / 1.25, 15**8 / 1.25, 64 * 15**4 / 1.25],
    "sqrt4": [64, 7**4 / 1.25, 7**8 / 1.25, 64 * 7**4 / 1.25],
}


def parse_packet(codec, packet, numel):
    """Return each element's code, and the mode, the signed unit and the bounds of the phase of its block."""
    count = -(-numel // codec.block)
    if codec.name == "sqrt8":
        headers, codes = packet[: 4 * count].view(torch.int32), packet[4 * count :].view(torch.int8)
        tops, modes, indices, phases = (headers >> 10 << 10).view(torch.float32), headers >> 8 & 3, headers & 255, 255
    else:
        headers, stream = packet[: 2 * count].view(torch.int16), int.from_bytes(packet[2 * count :].tolist(), "little")
        half = 2 ** (codec.bits - 1)
        codes = torch.tensor([((stream >> codec.bits * index) + half) % (2 * half) - half for index in range(numel)])
        tops, modes, indices, phases = (headers >> 5 << 5).view(torch.bfloat16), headers >> 3 & 3, headers & 7, 7
    units = tops.double() / torch.tensor(UNITS[codec.name], dtype=torch.float64)[modes.long()]
    columns = modes.long(), units, indices.double() / phases, (indices.double() + 1) / phases
    return codes.double(), *(column.repeat_interleave(codec.block)[:numel] for column in columns)


def draw_every_mode():
    kinds = ["normal", "sparse", "wide", "outliers"]
    return torch.cat([draw_values(kind, 512, seed) for kind in kinds for seed in range(8)])


@either_way
@for_each_codec
def test_a_code_covers_its_magnitude_and_decodes_to_a_sum_of_slopes(mode, codec):
    x = draw_every_mode()
    with mode():
        packet = codec.encode(x, KEY)
        decoded = codec.decode(packet, len(x), torch.float32)
    codes, modes, units, low, high = parse_packet(codec, packet, len(x))
    assert set(modes.tolist()) == set(range(len(UNITS[codec.name])))
    powers, sizes = POWERS[modes], codes.abs()
    is_top = (codes == -(2 ** (codec.bits - 1))) & (modes > 0)

    roots = (x / units).nan_to_num().abs() ** (1 / powers)
    assert ((sizes - 1 + low - 1e-4 <= roots) & (roots <= sizes + high + 1e-4))[~is_top].all()
    steps = torch.arange(127.0).unsqueeze(1)
    slopes = powers * (steps + (low + high) / 2) ** (powers - 1)
    expected = (slopes * (steps < sizes)).sum(0) * codes.sign() * units
    tops = units * torch.tensor(UNITS[codec.name], dtype=torch.float64)[modes]
    expected = torch.where(is_top, -tops, expected)
    assert ((decoded - expected).abs() <= 1e-5 * (expected.abs() + units.abs())).all()
    assert ((decoded / x - 1).abs() < 0.25)[is_top].all()


@for_each_codec
@pytest.mark.parametrize(("dtype", "noise"), [(torch.float32, 1e-4), (torch.bfloat16, 3e-3)], ids=str)
@pytest.mark.parametrize(("kind", "seed"), [("normal", 0), ("wide", 2), ("wide", 7), ("outliers", 3)])
def test_errors_average_out_over_inputs_that_nearly_repeat(codec, dtype, noise, kind, seed):
    """The mean of 400 independent errors is 0.05 of one. A rounding that repeats would give nearly 1."""
    jitter = 1 + noise * draw_values("normal", 400 * 4096, 1).view(400, -1)
    x = (draw_values(kind, 4096, seed) * jitter).to(dtype).float()
    errors = round_trip(codec, x.view(-1)).view_as(x).double() - x
    assert errors.mean(0).norm() < 0.12 * errors.square().mean(0).sum().sqrt()


@for_each_codec
@pytest.mark.parametrize("ratio", [1e2, 1e4, 1e6])
def test_small_elements_keep_their_mean_beside_an_outlier(codec, ratio):
    x = 1 + 0.1 * draw_values("normal", 2**17, 0).view(-1, codec.block)
    x[:, 0] *= ratio
    decoded = round_trip(codec, x.view(-1)).view_as(x)
    assert decoded[:, 1:].double().mean() / x[:, 1:].double().mean() == pytest.approx(1, abs=0.05)


@either_way
@for_each_codec
def test_zeros_stay_zero_and_no_sign_changes(mode, codec):
    x = draw_every_mode()
    x[::3] = 0
    with mode():
        decoded = round_trip(codec, x)
    assert not decoded[x == 0].any()
    assert (decoded.sign() * x.sign() >= 0).all()


@either_way
@for_each_codec
@pytest.mark.parametrize("scale", [2.0**15, 2.0**16, 2.0**-21, -1.0])
def test_a_power_of_two_and_the_key_change_no_level(mode, codec, scale):
    x = draw_every_mode()
    with mode():
        assert torch.equal(round_trip(codec, x * scale, C.Key(5, "other", 3, 1)) / scale, round_trip(codec, x))


@either_way
@for_each_codec
@pytest.mark.parametrize("kind", ["normal", "wide", "outliers"])
def test_padding_zeros_change_no_level(mode, codec, kind):
    for seed in range(16):
        x = draw_values(kind, 3 + seed, seed)
        with mode():
            padded = round_trip(codec, torch.nn.functional.pad(x, (0, codec.block - len(x))))
            assert torch.equal(padded[: len(x)], round_trip(codec, x))


@either_way
@pytest.mark.parametrize(
    ("codec", "tolerance"),
    # A step of sqrt8's top, and half the 2 units between two phases of sqrt4's code 7, which begins at 42 units.
    # For sqrt5, it is half the 4 units of code 14, which begins at 182.
    [(C.sqrt8(), 2**-13 + 2**-22), (C.sqrt5(), 2 / 182), (C.sqrt4(), 1 / 42)],
    ids=repr,
)
@pytest.mark.parametrize("signs", [[1.0], [-1.0], [1.0, -1.0, 0.0, 1.0]], ids=str)
def test_a_block_with_one_magnitude_is_nearly_exact(mode, codec, tolerance, signs):
    pattern = torch.nn.functional.pad(torch.tensor(signs), (0, codec.block - len(signs)))
    x = (torch.linspace(0.3, 0.7, 500).unsqueeze(1) * pattern).view(-1)
    with mode():
        torch.testing.assert_close(round_trip(codec, x), x, rtol=tolerance, atol=0)


@pytest.mark.parametrize(("make", "expected"), [(C.sqrt8, 0), (C.sqrt4, 1)])
def test_the_sums_of_a_huge_block_do_not_overflow(make, expected):
    """The elements are 11.5 to 12 octaves below the largest. sqrt4 sums 60 for each, which exceeds an int32."""
    numel = 36_000_000 if make is C.sqrt4 else 2**21
    x = torch.linspace(1.0, 1.4, numel)
    x[0], x[1] = 4000, -3000
    codec = make(numel)
    packet = codec.encode(x, KEY)
    with kernels_off():
        assert torch.equal(codec.encode(x, KEY), packet)
    assert (packet[1] & 3 if make is C.sqrt8 else packet[0] >> 3 & 3) == expected  # the mode


@either_way
@pytest.mark.parametrize("tiny", [1e-4, 1e-7, 1e-12])
@pytest.mark.parametrize("period", [8, 32])
def test_a_few_tiny_elements_do_not_coarsen_the_others_under_sqrt4(mode, tiny, period):
    """Nearly dead units have such gradients. With the power 8, the error would be a third."""
    x = draw_values("normal", 2**14, 0)
    x[::period] *= tiny
    with mode():
        errors = round_trip(C.sqrt4(), x).double() - x.double()
    assert errors.norm() < 0.13 * x.double().norm()


@either_way
@pytest.mark.parametrize("codec", [C.sqrt8(), C.sqrt4()], ids=repr)
def test_the_variant_for_weights_rounds_to_the_nearest_square_and_keeps_a_decoded_block(mode, codec):
    codec, x = codec._adapt(to_weights=True), torch.cat([draw_every_mode(), draw_values("normal", 2**16, 0)])
    x = x[x != 0]  # a block with one magnitude has a fitted phase
    with mode():
        packet, decoded = codec.encode(x, KEY), round_trip(codec, x)
        assert torch.equal(round_trip(codec, decoded), decoded)
    _, modes, units, _, _ = parse_packet(codec, packet, len(x))
    assert not modes.any()
    roots = (x / units).abs().sqrt()
    is_clear = (roots % 1 - 0.5).abs() > 1e-4
    expected = roots.round().square() * units.abs() * x.sign()
    torch.testing.assert_close(decoded.double()[is_clear], expected[is_clear], rtol=1e-6, atol=0)


@pytest.mark.filterwarnings("ignore:.*receives weights and rounds them")
@pytest.mark.parametrize(("name", "error"), [("sqrt8", 0.008), ("sqrt5", 0.008), ("sqrt4", 0.13)])
@pytest.mark.parametrize(
    "text",
    [
        "chain(local_sgd(1), bucketize(), compress({!r}), average())",
        "chain(compress({!r}), local_sgd(1), average())",
        "chain(bucketize(), compress({!r}), broadcast())",
    ],
)
def test_weights_that_are_sent_again_and_again_do_not_drift(text, name, error):
    weight = 0.02 * draw_values("normal", 4096, 0)
    weight[::32] *= 1e-12  # decayed columns
    pipeline, trees, states = pc.parse(text.format(name)), [weight] * 3, None
    for _ in range(20):
        run = pc.simulate(pipeline, trees, states)
        trees, states = run.trees, run.states
    assert trees[0].double().dist(weight.double()) < error * weight.double().norm()


@for_each_codec
def test_gossip_rounds_to_nearest_as_it_does_under_sync_params(codec):
    weights = [0.02 * draw_values("normal", 4096, seed) for seed in range(2)]
    first, second = (round_trip(codec._adapt(to_weights=True), weight) for weight in weights)
    run = pc.simulate(pc.chain(pc.compress(codec), pc.gossip_avg([[0.5, 0.5], [0.5, 0.5]])), weights)
    torch.testing.assert_close(run.trees[0], weights[0] + (second - first) / 2, rtol=0, atol=1e-7)


@for_each_codec
@pytest.mark.parametrize("order", [1, -1])
def test_pseudo_gradients_are_dithered_like_gradients(codec, order):
    pipeline = pc.chain(*[pc.diloco(1, outer=pc.sgd(1.0)), pc.compress(codec)][::order], pc.all_gather_avg())
    change = draw_every_mode()
    run = pc.simulate(pipeline, [-change] * 2, [pipeline.init(torch.zeros_like(change))] * 2)
    torch.testing.assert_close(run.trees[0], -round_trip(codec, change), rtol=1e-6, atol=0)
