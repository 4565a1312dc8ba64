"""Test that a custom stage inside `shard`, where it gets flat parts of the leaves, must be elementwise."""

import pytest
import torch
from torch.testing import assert_close

import ptcollect as pc

MEAN = pc.all_to_all_avg()


@pc.transform(consensus=True, leafwise=True)
async def normalize(tree, reduce):
    return {path: grad / grad.norm() for path, grad in (await reduce(tree)).items()}


async def double(tree, reduce):
    return await reduce({path: 2 * grad for path, grad in tree.items()})


@pytest.mark.parametrize(
    ("shard", "reducer", "axes"),
    [(pc.shard(), MEAN, None), (pc.shard("local"), pc.average(axis="node"), {"node": 2, "local": 2})],
    ids=["nodes", "mesh"],
)
def test_a_stage_that_needs_whole_leaves_raises_and_the_advice_is_right(shard, reducer, axes):
    with pytest.raises(pc.PipelineError, match=r"normalize\(\) cannot run inside shard.*elementwise=True") as caught:
        pc.chain(shard, normalize(), reducer)
    advised = eval(str(caught.value).partition("otherwise write ")[2], {**vars(pc), "normalize": normalize})
    grads = torch.stack([torch.linspace(1, 2, 64) ** (rank + 1) for rank in range(4)])
    result = pc.simulate(advised, list(grads), axes=axes, nodes=None if axes else 2).trees[0]
    assert_close(result, grads.mean(0) / grads.mean(0).norm())


@pytest.mark.parametrize(
    "stage",
    [
        pc.transform(consensus=True, leafwise=True, elementwise=True)(double)(),
        pc.compress(lambda step: "int8"),
        pc.tiles(4),
        pc.linear(torch.neg, torch.neg),
    ],
    ids=lambda stage: stage.name,
)
def test_elementwise_and_built_in_stages_are_not_reported(stage):
    pc.testing.check_pipeline(pc.chain(pc.shard(), stage, MEAN))


@pytest.mark.parametrize("front", [pc.chain(), pc.error_feedback()], ids=repr)
def test_the_chain_advised_for_a_stage_after_the_reducer_is_correct_on_two_nodes(front):
    with pytest.raises(pc.PipelineError, match="has no reducer after it") as caught:
        pc.chain(front, pc.bucketize(), pc.shard(), pc.compress("fp16"), MEAN, normalize())
    advised = eval(str(caught.value).partition("; write ")[2], {**vars(pc), "normalize": normalize})
    grads = torch.randn(4, 3, 16, generator=torch.Generator().manual_seed(0))
    result = pc.simulate(advised, [list(leaves) for leaves in grads], nodes=2).trees[0]
    assert_close(torch.stack(result), torch.nn.functional.normalize(grads.mean(0)), rtol=0, atol=2e-3)
