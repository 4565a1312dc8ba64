"""Every recipe prints as the code that builds it, sends what its parts amount to, and trains as it is."""

from __future__ import annotations

from typing import NamedTuple

import pytest
import torch

import ptcollect as pc

RANKS, SIDE = 4, 64
NODES = {"node": 2, "local": 2}
NAMES = {name: getattr(module, name) for module in (pc, pc.codecs) for name in module.__all__}


class Expected(NamedTuple):
    """Bytes that a rank sends in a round for one leaf of 64 x 64, and how many steps there are from round to round."""

    sent: int
    every: int = 1
    mesh: dict[str, int] | None = None
    rate: float = 0.1
    """Of gradient descent, over the steps of a round."""
    delay: int = 0
    """Steps between sending and using a mean; what was sent is counted where it is used."""


# Of 4096 numbers a ring sends 6 quarters, a direct exchange 3 quarters twice, an all-gather 3 packets. Scales take 4
# bytes for 256 numbers (int8) or 64 (int4), and 2 for 128 (fp4, int2).
RECIPES = {
    "choco": Expected(2 * 410 * (4 + 2)),  # a tenth of the numbers, with their places, to two neighbours
    # 32 places in 6 low and 64 high bits more, their signs, and a scale, to three ranks.
    "demo": Expected(3 * (32 * 7 // 8 + (32 + 32) // 8 + 32 // 8 + 2), rate=0.1),
    "dion": Expected(2 * 6 * 64 * 32 // 4 * 4, rate=1.0),
    "diloco": Expected(6 * (1024 + 4 * 4), every=500),
    "local_sgd": Expected(6 * 1024 * 4, every=8),
    "loco": Expected(6 * (512 + 16 * 4)),
    "muloco": Expected(6 * (256 + 8 * 2), every=30),
    "noloco": Expected(4096 * 4, every=50),
    "one_bit_adam": Expected(6 * 1024 * 4),  # the warm-up
    "power_sgd": Expected(2 * 6 * 64 * 4),  # P and Q have 64 x 4 numbers each
    "qgz": Expected(2 * (1024 + 32 * 4) + 2 * (512 + 16 * 4), mesh=NODES),
    "sdp4bit": Expected(2 * (2048 + 16 * 4) + 2 * (512 + 8 * 4), mesh=NODES),
    "sparse_loco": Expected(3 * 82, every=30),
    "streaming_diloco": Expected(6 * (512 + 8 * 2), every=100, delay=5),
}
every_recipe = pytest.mark.parametrize("name", pc.recipes.__all__)


@every_recipe
def test_it_prints_as_the_code_that_builds_it(name: str):
    pipeline = getattr(pc.recipes, name)()
    assert eval(repr(pipeline), dict(NAMES)) == pipeline


@every_recipe
def test_it_trains_and_sends_what_it_says(name: str):
    """Each rank finds a matrix from examples of its own; what the ranks have in common is judged after a round."""
    pipeline, expected = getattr(pc.recipes, name)(), RECIPES[name]
    random = torch.Generator().manual_seed(0)
    wanted = torch.randn(SIDE, SIDE, generator=random)
    params = [torch.zeros(SIDE, SIDE)] * RANKS
    states = [pipeline.init(params[0])] * RANKS
    sent: list[int] = []
    steps = 0
    rounds = 8 if expected.every < 100 else 2
    while len(sent) < rounds:
        x = torch.randn(RANKS, 16, SIDE, generator=random)
        trees = [each.T @ (each @ (w - wanted)) / 16 for w, each in zip(params, x, strict=True)]
        on_parameters = pipeline.works_on == "parameters"
        rate = expected.rate / expected.every
        if on_parameters:
            trees = [w - rate * gradient for w, gradient in zip(params, trees, strict=True)]
        run = pc.simulate(pipeline, trees, states, axes=expected.mesh)
        states = run.states
        params = run.trees if on_parameters else [w - rate * g for w, g in zip(params, run.trees, strict=True)]
        steps += 1
        sent += [run.bytes[0]] if run.bytes[0] else []
    assert set(sent) == {expected.sent}
    assert steps == rounds * expected.every + expected.delay
    before, after = wanted.square().mean(), (torch.stack(params).mean(0) - wanted).square().mean()
    assert after < 0.9 * before


def test_demo_has_the_same_bits_as_without_buckets_in_fewer_messages():
    shapes = [(64, 64), (64,), (128, 64), (16, 16), (70, 70), (768,)] * 3
    bucketed = pc.recipes.demo()
    plain = pc.chain(pc.bucketize(1), bucketed)  # every leaf alone
    random = torch.Generator().manual_seed(0)
    trees = [[torch.randn(shape, generator=random) for shape in shapes] for _ in range(3)]
    got, expected = (pc.simulate(each, trees, pc.simulate(each, trees).states) for each in (bucketed, plain))
    torch.testing.assert_close((got.trees, got.states), (expected.trees, expected.states), rtol=0, atol=0)
    assert got.bytes[0] == expected.bytes[0] - 8  # the signs of small leaves share bytes
    assert (got.messages[0], expected.messages[0]) == (2 * 7, 2 * 18)  # leaves of 70 x 70 stay alone


def test_demo_can_update_all_of_a_vector():
    trees = [{"norm": torch.randn(768, generator=torch.Generator().manual_seed(0))}] * 2
    default, authors = (pc.simulate(pc.recipes.demo(vectors=each), trees).trees[0]["norm"] for each in ((), "norm"))
    assert default.count_nonzero() <= 6 * 64
    assert authors.view(-1, 64).any(1).all()


@pytest.mark.parametrize(("options", "share"), [({}, 1 / 4), ({"over_senders": True, "tiled": True}, 1)])
def test_sparse_loco_can_average_over_senders(options, share):
    pipeline, start = pc.recipes.sparse_loco(1, **options), torch.zeros(64, 64)
    trees = [start.index_fill(0, torch.tensor(rank), 1.0) for rank in range(4)]  # each moves a row of its own
    result = pc.simulate(pipeline, trees, [pipeline.init(start)] * 4).trees[0]
    torch.testing.assert_close(result, share * sum(trees), rtol=0.01, atol=0)


def test_demo_sends_values_in_buckets_and_four_times_the_bytes():
    trees = [[torch.ones(64, 64)] * 3] * 2
    signs, values = (pc.simulate(pc.recipes.demo(signs=each), trees) for each in (True, False))
    assert values.messages == signs.messages == [1, 1]
    assert round(values.bytes[0] / signs.bytes[0]) == 4


def test_the_authors_settings_reach_their_stages():
    assert "nesterov(0.64)), error_feedback(0.9)" in repr(pc.recipes.muloco(lr=0.64, momentum=0.9, decay=0.9))
    assert "mix=0.2" in repr(pc.recipes.loco(0.2))
    assert list(pc.recipes.diloco(reducer=pc.all_to_all_avg()).reducers()) == [pc.all_to_all_avg()]
