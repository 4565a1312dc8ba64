"""Test that every recipe has an evaluable repr, sends the expected bytes, and trains with its default options."""

from __future__ import annotations

from typing import NamedTuple

import pytest
import torch

import ptcollect as pc

RANKS, SIDE = 4, 64
NODES = {"node": 2, "local": 2}
NAMES = {name: getattr(module, name) for module in (pc, pc.codecs) for name in module.__all__}


class Expected(NamedTuple):
    """The expected communication of a recipe for one 64 x 64 tensor.

    Each rank sends `sent` bytes per synchronization, and synchronizes once in `every` steps.
    """

    sent: int
    every: int = 1
    mesh: dict[str, int] | None = None
    rate: float = 0.1
    """The learning rate of gradient descent, summed over the steps between two synchronizations."""
    delay: int = 0
    """The steps between sending and applying a mean. The bytes are counted in the step that applies it."""


# Of 4096 elements, a ring sends 6 quarters, an all-to-all 3 quarters twice, and an all-gather 3 whole payloads. Scales
# take 4 bytes per 256 elements (int8) or 64 (int4), and 2 bytes per 128 (fp4, int2).
RECIPES = {
    "choco": Expected(2 * 410 * (4 + 2)),  # a tenth of the elements, with their indices, to two neighbors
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
def test_recipe_repr_evaluates_to_an_equal_pipeline(name: str):
    pipeline = getattr(pc.recipes, name)()
    assert eval(repr(pipeline), dict(NAMES)) == pipeline


@every_recipe
def test_recipe_reduces_the_loss_and_sends_the_expected_bytes(name: str):
    """Train a linear regression with the recipe, and check the final loss and the bytes sent.

    Each rank has different data. The loss is evaluated with the weights averaged over the ranks.
    """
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


def test_bucketed_demo_gives_identical_results_with_fewer_messages():
    shapes = [(64, 64), (64,), (128, 64), (16, 16), (70, 70), (768,)] * 3
    bucketed = pc.recipes.demo()
    plain = pc.chain(pc.bucketize(1), bucketed)  # every leaf alone
    random = torch.Generator().manual_seed(0)
    trees = [[torch.randn(shape, generator=random) for shape in shapes] for _ in range(3)]
    got, expected = (pc.simulate(each, trees, pc.simulate(each, trees).states) for each in (bucketed, plain))
    torch.testing.assert_close((got.trees, got.states), (expected.trees, expected.states), rtol=0, atol=0)
    assert got.bytes[0] == expected.bytes[0] - 8  # the signs of small leaves share bytes
    assert (got.messages[0], expected.messages[0]) == (2 * 7, 2 * 18)  # leaves of 70 x 70 stay alone


def test_demo_vectors_option_updates_every_chunk_of_a_1d_parameter():
    trees = [{"norm": torch.randn(768, generator=torch.Generator().manual_seed(0))}] * 2
    default, authors = (pc.simulate(pc.recipes.demo(vectors=each), trees).trees[0]["norm"] for each in ((), "norm"))
    assert default.count_nonzero() <= 6 * 64
    assert authors.view(-1, 64).any(1).all()


@pytest.mark.parametrize(("options", "share"), [({}, 1 / 4), ({"over_senders": True, "tiled": True}, 1)])
def test_sparse_loco_can_average_only_over_ranks_that_sent_an_element(options, share):
    pipeline, start = pc.recipes.sparse_loco(1, **options), torch.zeros(64, 64)
    trees = [start.index_fill(0, torch.tensor(rank), 1.0) for rank in range(4)]  # each moves a row of its own
    result = pc.simulate(pipeline, trees, [pipeline.init(start)] * 4).trees[0]
    torch.testing.assert_close(result, share * sum(trees), rtol=0.01, atol=0)


def test_demo_without_sign_compression_sends_4x_the_bytes_in_one_message():
    trees = [[torch.ones(64, 64)] * 3] * 2
    signs, values = (pc.simulate(pc.recipes.demo(signs=each), trees) for each in (True, False))
    assert values.messages == signs.messages == [1, 1]
    assert round(values.bytes[0] / signs.bytes[0]) == 4


def test_recipe_arguments_are_passed_to_their_stages():
    assert "nesterov(0.64)), error_feedback(0.9)" in repr(pc.recipes.muloco(lr=0.64, momentum=0.9, decay=0.9))
    assert "mix=0.2" in repr(pc.recipes.loco(0.2))
    assert list(pc.recipes.diloco(reducer=pc.all_to_all_avg()).reducers()) == [pc.all_to_all_avg()]
