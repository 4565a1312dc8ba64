"""Test that DiLoCo's fused outer step matches the eager code bitwise, and does not overwrite the caller's tensors."""

import copy

import optree
import pytest
import torch
from torch.autograd import forward_ad

import ptcollect as pc
from ptcollect.kernels.outer_step import try_outer_step
from ptcollect.transforms.parameters.outer import Nesterov
from tests.support import oracle
from tests.support.forward_ad import load_forward_ad
from tests.support.hops import KINDS, assert_same_bits, draw_values, kernels_off
from tests.support.ranks import on_ranks

OUTERS = [pc.sgd(0.7), pc.sgd(0.7, momentum=0.3), pc.nesterov()]


@pytest.fixture(autouse=True)
def _enable_kernels(monkeypatch):
    monkeypatch.delenv("PTCOLLECT_KERNELS", raising=False)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("outer", OUTERS, ids=repr)
def test_fused_outer_step_matches_eager_bitwise(outer, kind):
    donated = (OUTERS.index(outer) + KINDS.index(kind)) % 2 == 1
    gradient, param, momentum = (draw_values(kind, 2**19 + 37, seed) for seed in range(3))
    updates, state = outer.update({"w": gradient}, {"momentum": {"w": momentum}}, {"w": param})
    expected = [param + updates["w"], state["momentum"]["w"], param + updates["w"] if donated else gradient.clone()]
    given, options = momentum if outer.momentum else None, {"nesterov": type(outer) is Nesterov, "donated": donated}
    threads = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        new_param, new_momentum = try_outer_step(gradient, param, given, outer.lr, outer.momentum, **options)
    finally:
        torch.set_num_threads(threads)
    assert_same_bits([new_param, new_momentum if outer.momentum else momentum, gradient], expected)


@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize(
    "odd",
    [torch.ones(8)[::2], torch.ones(1), torch.ones(4).double(), torch.ones(4, device="meta")],
    ids=["strided", "short", "float64", "meta"],
)
def test_unsupported_operands_fall_back_to_eager(odd, position):
    operands = [odd if index == position else torch.ones(4) for index in range(3)]
    assert try_outer_step(*operands, 0.7, 0.9, nesterov=True, donated=False) is None


def draw_tree(seed):
    large = draw_values("normal", 200 * 200, seed).view(200, 200)  # from the pool
    return {
        "large": large,
        "transposed": (large + 1).t(),
        "bfloat16": large.bfloat16(),
        "float64": large.double(),
        "column": large[0].clone().view(1, 200).t(),
        "scalar": large.mean(),
        "empty": torch.empty(0),
    }


def list_addresses(tree):
    tensors = [leaf for leaf in optree.tree_leaves(tree) if isinstance(leaf, torch.Tensor) and leaf.numel()]
    return [leaf.untyped_storage().data_ptr() for leaf in tensors]


@pytest.mark.parametrize(
    "pipeline",
    [
        pc.recipes.diloco(1),
        pc.recipes.muloco(1),
        *(pc.chain(pc.diloco(1, outer=outer), pc.ring_reduce()) for outer in OUTERS),
        pc.chain(pc.diloco(1), pc.gossip_avg("ring")),
        pc.chain(pc.streaming_diloco(1, fragments=1, alpha=0.5), pc.ring_reduce()),
        pc.chain(pc.streaming_diloco(2, fragments=2, delay=1), pc.ring_reduce()),
    ],
    ids=repr,
)
def test_outer_steps_do_not_mutate_inputs_and_match_eager_bitwise(pipeline):
    states = [pipeline.init(draw_tree(0))] * 2
    for step in range(3):
        trees = [draw_tree(1 + 2 * step + rank) for rank in range(2)]
        before = copy.deepcopy((trees, states))
        fused = pc.simulate(pipeline, trees, states)
        torch.testing.assert_close((trees, states), before, rtol=0, atol=0)
        with kernels_off():
            eager = pc.simulate(pipeline, trees, states)
        assert oracle.same_bits(fused.trees, eager.trees)
        torch.testing.assert_close(fused.states, eager.states, rtol=0, atol=0)
        assert all(fused.trees[0][path].stride() == leaf.stride() for path, leaf in trees[0].items())
        assert set(list_addresses(fused.trees)).isdisjoint(list_addresses((trees, states, fused.states)))
        states = fused.states


@on_ranks(2)
def test_outer_step_on_large_tensors_is_differentiable(rank, n):
    pipeline, x = pc.chain(pc.diloco(1, outer=pc.nesterov(0.5, momentum=0.5)), pc.ring_reduce()), torch.ones(2**16)
    state, expected = pipeline.init(x), torch.full_like(x, 0.5 * (1 + 0.5))
    pipeline.update(x.requires_grad_(), state, differentiable=True)[0].sum().backward()
    assert torch.equal(x.grad, expected)
    load_forward_ad()
    with torch.no_grad(), forward_ad.dual_level():
        result, _ = pipeline.update(forward_ad.make_dual(x.detach(), torch.ones_like(x)), state)
        assert torch.equal(forward_ad.unpack_dual(result).tangent, expected)
