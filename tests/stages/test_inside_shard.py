"""Test that a custom stage inside `shard`, where it gets flat parts of the leaves, is reported."""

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
def test_a_stage_that_needs_whole_leaves_warns_and_fails_check_pipeline(shard, reducer, axes):
    with pytest.warns(RuntimeWarning, match=r"normalize\(\) inside shard.*write chain\(normalize\(\), shard"):
        pipeline = pc.chain(shard, normalize(), reducer)
    with pytest.raises(AssertionError, match=r"normalize\(\) .* on other elements; move it before `shard`"):
        pc.testing.check_pipeline(pipeline, axes=axes)


async def add_noise(tree, reduce):
    noise = {path: torch.rand(grad.shape, generator=torch.Generator().manual_seed(0)) for path, grad in tree.items()}
    return await reduce({path: grad + noise[path].to(grad) for path, grad in tree.items()})


@pytest.mark.parametrize("function", [double, add_noise])
def test_an_undeclared_elementwise_stage_warns_but_passes_check_pipeline(function):
    with pytest.warns(RuntimeWarning, match="elementwise=True"):
        pipeline = pc.chain(pc.shard(), pc.transform(consensus=True, leafwise=True, traceable=False)(function)(), MEAN)
    pc.testing.check_pipeline(pipeline)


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
