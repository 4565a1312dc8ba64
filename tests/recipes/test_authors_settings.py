"""Test that recipes reproduce their papers' update rules when given the authors' settings from docs/compression.md.

The references are computed in float64. The update rules hold for any compressor, and ptcollect's quantizers differ from
the authors'. The tests therefore replace the quantizers, using top-k where a residual is needed, and compress each
value only once.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable

import pytest
import torch
from torch import Tensor

import ptcollect as pc
from tests.support.pages import DOCS

RANKS, STEPS, SIDE = 3, 4, 64
MATRIX = (SIDE, 2 * SIDE)
TABLE = (DOCS / "compression.md").read_text(encoding="utf-8").partition("| Authors' setting |")[2]
SETTINGS = dict(re.findall(r"^\| `(\w+)` \| `([^`]+)`", TABLE, re.MULTILINE))


def build_recipe(name: str, arguments: str, replacements: dict[str, str]) -> pc.Pipeline:
    """Build the recipe with its setting from docs/compression.md, and apply the text `replacements` to its repr."""
    code = repr(pc.parse(f"recipes.{name}({arguments}{SETTINGS[name]})"))
    for old, new in replacements.items():
        assert old in code
        code = code.replace(old, new)
    return pc.parse(code)


def draw_inputs(shape: tuple[int, ...], seed: int = 0) -> Tensor:
    """Return random inputs of shape ``(STEPS, RANKS, *shape)``.

    Tests of chunked top-k need a `seed` that gives no nearly equal magnitudes. That codec rounds magnitudes before
    comparing them, so it could select different elements than the reference.
    """
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(STEPS, RANKS, *shape, generator=generator, dtype=torch.float64)


def compute_results(pipeline: pc.Pipeline, inputs: Tensor, path: str = "weight") -> Tensor:
    """Simulate `pipeline` for one step per entry of `inputs`, and return rank 0's stacked results.

    If the pipeline synchronizes parameters, each input is a pseudo-gradient that is subtracted from the last result.
    """
    result = torch.zeros(inputs.shape[2:])
    states, results = [pipeline.init({path: result})] * RANKS, []
    for values in inputs.float():
        leaves = result - values if pipeline.works_on == "parameters" else values
        run = pc.simulate(pipeline, [{path: leaf} for leaf in leaves], states)
        result, states = run.trees[0][path], run.states
        results.append(result)
    return torch.stack(results).double()


def keep_largest(x: Tensor, count: int) -> Tensor:
    """Zero all but the `count` largest magnitudes of each rank."""
    magnitudes = x.abs().flatten(1)
    threshold = magnitudes.topk(count).values[:, -1:]
    return x * (magnitudes >= threshold).view(x.shape)


def map_tiles(function: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
    return torch.cat([function(tile) for tile in x.split(SIDE, -1)], -1)


def average_over_senders(sent: Tensor) -> Tensor:
    return sent.sum(0) / sent.count_nonzero(0).clamp(min=1)


def run_nesterov(gradients: list[Tensor], lr: float, momentum: float) -> list[Tensor]:
    """Run SGD with Nesterov momentum from zero parameters, and return the parameters after every step."""
    buffer = parameters = torch.zeros_like(gradients[0])
    results = []
    for gradient in gradients:
        buffer = momentum * buffer + gradient
        parameters = parameters - lr * (gradient + momentum * buffer)
        results.append(parameters)
    return results


def assert_equal_steps(results: Tensor, expected: list[Tensor]) -> None:
    torch.testing.assert_close(results, torch.stack(expected), rtol=0, atol=2e-5)


def test_every_documented_recipe_setting_has_a_test():
    assert set(SETTINGS) == {"demo", "diloco", "loco", "muloco", "sparse_loco"}


def test_diloco_matches_the_published_update_rule():
    pipeline, deltas = build_recipe("diloco", "1, ", {'compress("int8"), ': ""}), draw_inputs(MATRIX)
    assert_equal_steps(compute_results(pipeline, deltas), run_nesterov(list(deltas.mean(1)), 0.7, 0.9))


def test_muloco_matches_the_published_update_rule():
    pipeline = build_recipe("muloco", "1, ", {'"int2"': "topk(0.25)", "average()": "all_gather_avg()"})
    deltas, error, means = draw_inputs((256,)), 0.0, []
    for delta in deltas:
        error = 0.9 * error + 0.8 * delta  # the authors' code applies the learning rate here and in the step
        sent = keep_largest(error, 64)
        error = error - sent
        means.append(sent.mean(0))
    assert_equal_steps(compute_results(pipeline, deltas), run_nesterov(means, 0.8, 0.9))


def test_sparse_loco_matches_the_published_update_rule():
    pipeline = build_recipe("sparse_loco", "1, lr=0.8, ", {', values="int2"': ""})
    deltas, error, parameters, expected = draw_inputs(MATRIX), 0.0, 0.0, []
    for delta in deltas:
        error = 0.95 * error + delta
        sent = map_tiles(lambda tile: keep_largest(tile, 64), error)
        error = error - sent
        parameters = parameters - 0.8 * average_over_senders(sent)
        expected.append(parameters)
    assert_equal_steps(compute_results(pipeline, deltas), expected)


def test_loco_matches_the_published_update_rule():
    replacements = {', store="int8"': "", '"int4"': "topk(0.25)", "average()": "all_gather_avg()"}
    gradients, error, expected = draw_inputs((256,)), 0.0, []
    for gradient in gradients:
        compensated = gradient + error
        sent = keep_largest(compensated, 64)
        error = 0.8 * error + 0.2 * (compensated - sent)
        expected.append(sent.mean(0))
    assert_equal_steps(compute_results(build_recipe("loco", "", replacements), gradients), expected)


def transform_tiles(x: Tensor, basis: Tensor, *, is_matrix: bool) -> Tensor:
    return map_tiles(lambda tile: (basis @ tile if is_matrix else tile) @ basis.T, x)


@pytest.mark.filterwarnings("ignore:partition. the rule")  # each leaf runs alone
def test_demo_matches_the_published_update_rule():
    index = torch.arange(SIDE, dtype=torch.float64)
    dct = torch.cos(math.pi / SIDE * index[:, None] * (index + 0.5))
    dct /= dct.norm(dim=1, keepdim=True)
    for path, shape in {"layer.weight": MATRIX, "layer.bias": (2 * SIDE,)}.items():
        gradients, momentum, expected, is_matrix = draw_inputs(shape, seed=1), 0.0, [], len(shape) == 2
        for gradient in gradients:
            momentum = 0.999 * momentum + gradient
            coefficients = transform_tiles(momentum, dct, is_matrix=is_matrix)
            sent = map_tiles(lambda tile: keep_largest(tile, 32), coefficients)
            momentum = momentum - transform_tiles(sent, dct.T, is_matrix=is_matrix)
            expected.append(transform_tiles(average_over_senders(sent), dct.T, is_matrix=is_matrix))
        assert_equal_steps(compute_results(build_recipe("demo", "", {}), gradients, path), expected)
