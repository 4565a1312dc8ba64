"""Test built-in stages with state on leaves that a custom transform adds to the tree."""

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import ptcollect as pc
from tests.foundation.state.test_slices import save, share_folder
from tests.support.ranks import on_ranks

GRADS = torch.randn(2, 6, 5, generator=torch.Generator().manual_seed(0))


def add_squares(tree):
    return tree | {f"{path}.square": grad.square() for path, grad in tree.items()}


@pc.transform(leafwise=True)
async def mean_square(tree, reduce):
    mean = await reduce(add_squares(tree))
    return {path: mean[f"{path}.square"] for path in tree}


INT8 = pc.chain(mean_square(), pc.parse("int8"))


@pytest.mark.parametrize(
    "text",
    [
        "int8",
        "chain(skip_nonfinite(), error_feedback(0.5, store='int8'), bucketize(), compress('int4'), average())",
        "chain(error_feedback(), compress('int8'), gossip_avg('ring'))",
        "chain(error_feedback(), low_rank(1), average())",
        "chain(low_rank(1), average())",
        "push_sum('ring')",
    ],
)
def test_an_added_leaf_is_treated_like_a_leaf_of_the_tree(text):
    inner, trees = pc.parse(text), [{"w": grad} for grad in GRADS]
    pipeline, states, inner_states = pc.chain(mean_square(), inner), None, None
    for _ in range(3):
        run = pc.simulate(pipeline, trees, states)
        expected = pc.simulate(inner, list(map(add_squares, trees)), inner_states)
        states, inner_states = run.states, expected.states
        assert torch.equal(run.trees[1]["w"], expected.trees[1]["w.square"])
    pc.testing.check_pipeline(pipeline)


def test_momentum_passes_an_added_leaf_on_unchanged():
    run = pc.simulate(pc.chain(mean_square(), pc.momentum(), pc.average()), list(GRADS))
    assert_close(run.trees[0], GRADS.square().mean(0))


def test_diloco_names_the_added_leaf_that_it_has_no_state_for():
    with pytest.raises(pc.PipelineError, match=r"adds leaf 'w.square'.*diloco\(1\).*inner.begin"):
        pc.simulate(pc.chain(mean_square(), pc.diloco(1), pc.average()), [{"w": grad} for grad in GRADS])


def test_an_added_leaf_has_a_derivative():
    state = INT8.init(GRADS[0])
    derivative = torch.func.grad(lambda x: pc.vmap(lambda row: INT8.update(row, state)[0])(x).sum())(GRADS)
    assert_close(derivative, 2 * GRADS)


@on_ranks(2, way=("one file", "folder", "parts"))
def test_the_residual_of_an_added_leaf_survives_buckets_and_a_resume(rank, n, way):
    pipeline = pc.chain(mean_square(), pc.error_feedback(), pc.compress("int4"), pc.all_to_all_avg())
    trees, states, load = [{"weight": grad.view(1, 30), "bias": torch.ones(1)} for grad in GRADS], None, None
    with share_folder() as folder:
        for _ in range(2):
            model = nn.parallel.DistributedDataParallel(nn.Linear(30, 1))
            optimizer = torch.optim.SGD(model.parameters())
            handle = pc.attach(pipeline, model, optimizer)
            if load is not None:
                load(handle)
            for _ in range(3):
                optimizer.zero_grad()
                model(trees[rank]["weight"]).sum().backward()
                expected = pc.simulate(pipeline, trees, states)
                states = expected.states
                assert torch.equal(model.module.weight.grad, expected.trees[rank]["weight"])
                optimizer.step()
            load = load or save(way, handle, folder)
            handle.remove()
