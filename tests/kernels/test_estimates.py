"""Test that the kernels for error feedback around gossip are bitwise identical to the eager code."""

import pytest
import torch

import ptcollect as pc
from ptcollect.kernels.estimates import try_advance, try_subtract
from ptcollect.transforms.estimates import _advance
from tests.support.hops import KINDS, assert_same_bits, draw_values, kernels_off


@pytest.fixture(autouse=True)
def _enable_kernels(monkeypatch):
    monkeypatch.delenv("PTCOLLECT_KERNELS", raising=False)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_fused_estimate_update_matches_eager_bitwise(kind, dtype, monkeypatch):
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    x, estimate, *wide = (draw_values(kind, 600_001, seed) for seed in range(5))
    x, wide = x.to(dtype), [each.double() / 3 for each in wide]
    assert_same_bits(try_subtract(x, estimate), [x.double() - estimate])
    result, *state = try_advance(x, estimate, *wide)
    with kernels_off():
        eager_result, *eager_state = _advance(x, estimate, *wide)
    assert_same_bits([result.to(dtype), *state], [eager_result.to(dtype), *eager_state])


def test_mismatched_or_float64_operands_fall_back_to_eager():
    x = torch.ones(20_000)
    assert try_subtract(x, x[1:]) is None
    assert try_subtract(x, x.double()) is None
    assert try_subtract(x.double(), x) is None


@pytest.mark.parametrize("recipe", [pc.recipes.choco, pc.recipes.demo])
def test_recipe_results_and_state_match_eager_bitwise(recipe):
    def draw_tree(seed):
        x = draw_values("normal", 192 * 256, seed).view(192, 256)
        strided = x.view(16, 12, 16, 16).contiguous(memory_format=torch.channels_last)
        return {"plain": x, "transposed": x.t(), "strided": strided, "half": x.bfloat16(), "bias": x[0]}

    def run_steps():
        states, tensors = None, []
        for step in range(3):
            run = pc.simulate(recipe(), [draw_tree(3 * step + rank) for rank in range(3)], states=states)
            states = run.states
            tensors += filter(torch.is_tensor, torch.utils._pytree.tree_leaves([run.trees, states]))
        return tensors

    fused = run_steps()
    with kernels_off():
        eager = run_steps()
    assert_same_bits(map(torch.flatten, fused), map(torch.flatten, eager))
