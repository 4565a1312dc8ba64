"""Test published methods, written as custom stages, against float64 references in `simulate`, `vmap` and `attach`."""

import pytest
import torch

import ptcollect as pc
from tests.adapters.replicas import load, save_on_first_rank
from tests.stages.published_methods import METHODS, shifted
from tests.support.ranks import on_ranks

RANKS = 4
GRADIENTS = torch.randn(4, RANKS, 48, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def run_loop(name):
    memory = {}
    return [METHODS[name][1](g, memory, step).expand_as(g) for step, g in enumerate(GRADIENTS)]


def assert_close(got, expected):
    torch.testing.assert_close(got, expected, rtol=0, atol=1e-6)  # top-k sends float32


@pytest.mark.parametrize("name", METHODS)
def test_method_matches_its_reference_under_simulate_and_vmap(name):
    sync, states = METHODS[name][0], None
    state = pc.vmap(sync.init)(GRADIENTS[0])
    for g, expected in zip(GRADIENTS, run_loop(name), strict=True):
        run, (result, state) = pc.simulate(sync, list(g), states), pc.vmap(sync.update)(g, state)
        states = run.states
        assert_close([torch.stack(run.trees), result], [expected] * 2)
    pc.testing.check_pipeline(sync, ranks=RANKS)


@on_ranks(RANKS, name=[name for name in METHODS if name != "gradient tracking"])  # attach needs consensus
def test_attached_method_matches_its_reference_when_resumed_at_every_step(rank, n, name):
    saved = None
    for g, expected in zip(GRADIENTS, run_loop(name), strict=True):
        model = torch.nn.Linear(48, 1, bias=False, dtype=torch.float64)
        handle = pc.attach(METHODS[name][0], model)
        if saved is not None:
            load(saved, handle)
        model(g[rank]).sum().backward()
        assert_close(model.weight.grad[0], expected[rank])
        saved = save_on_first_rank(handle)


@pytest.mark.parametrize("reducer", [pc.all_gather_avg(), pc.all_to_all_avg(), pc.ring_reduce()])
def test_ef21_converges_to_the_mean_of_constant_gradients(reducer):
    sync = pc.chain(shifted(), pc.bucketize(), pc.compress(pc.codecs.topk(0.5)), reducer)
    tree = {"bias": GRADIENTS[0, :, :6], "weight": 10 * GRADIENTS[1]}
    state = pc.vmap(sync.init)(tree)
    for _ in range(60):
        result, state = pc.vmap(sync.update)(tree, state)
    assert_close(result, {path: g.mean(0).expand_as(g) for path, g in tree.items()})
