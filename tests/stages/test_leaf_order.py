"""Test that ranks average the same leaves, in whatever order custom code passes them on."""

import sys

import pytest
import torch
import torch.distributed as dist
from torch.testing import assert_close

import ptcollect as pc
from tests.support import scripts
from tests.support.pages import DOCS, read_blocks
from tests.support.platforms import LOOPBACK

MEAN = pc.chain(pc.bucketize(), pc.all_to_all_avg())


def draw_trees(ranks):
    values = torch.randn(ranks, 12, 3, 2, generator=torch.Generator().manual_seed(0))
    return [{f"layer{index}": leaf for index, leaf in enumerate(leaves)} for leaves in values]


def compute_mean(trees):
    return {path: sum(tree[path] for tree in trees) / len(trees) for path in trees[0]}


def rotate(tree, context):
    items = list(tree.items())
    return dict(items[context.rank :] + items[: context.rank])


@pc.transform(consensus=True)
async def rotate_inputs(tree, reduce, context):
    rotated = rotate(tree, context)
    return dict(zip(rotated, (await reduce(rotated)).values(), strict=True))  # results keep the caller's order


@pc.transform(consensus=True)
async def rotate_results(tree, reduce, context):
    return rotate(await reduce(tree), context)


@pc.transform(consensus=True)
async def average_stack(tree, reduce, context):
    total = await context.all_reduce(torch.stack(list(tree.values())))
    return await reduce(dict(zip(tree, total / context.size, strict=True)))


class RotateInputs(pc.Transform):
    async def update(self, inner, tree, state, context):
        mean, inner_state = await inner.apply(rotate(tree, context), state["inner"], context)
        return mean, {"inner": inner_state}


class RotateIntoOwnReducer(pc.Transform):
    async def update(self, inner, tree, state, context):
        mean, _ = await context.apply(pc.ring_reduce(), rotate(tree, context), ())
        return mean, state


class RotatingMap(pc.Pipeline):
    async def apply(self, tree, state, context):
        return rotate(tree, context), state


@pytest.mark.parametrize(
    "front",
    [rotate_inputs(), RotateInputs(), RotateIntoOwnReducer(), RotatingMap(), rotate_results()(MEAN)],
    ids=repr,
)
@pytest.mark.parametrize("rest", [pc.ring_reduce(), MEAN, pc.chain(pc.shard(), pc.average())], ids=repr)
def test_leaves_in_a_different_order_on_each_rank_are_averaged_by_path(front, rest):
    trees = draw_trees(4)
    assert_close(pc.simulate(pc.chain(front, rest), trees, nodes=2).trees, [compute_mean(trees)] * 4)


@pytest.mark.parametrize("front", [RotatingMap(), rotate_results()(MEAN)], ids=repr)
def test_a_stage_that_joins_the_results_of_another_gets_them_sorted(front):
    trees = draw_trees(4)
    assert_close(pc.simulate(pc.chain(front, average_stack(), MEAN), trees).trees, [compute_mean(trees)] * 4)


@pytest.mark.parametrize("front", [rotate_inputs(), RotateInputs()], ids=repr)
def test_a_nested_custom_stage_keeps_the_order_of_its_caller_with_a_warning(front):
    first_paths = set()

    @pc.transform(consensus=True)
    async def note_first(tree, reduce):
        first_paths.add(next(iter(tree)))
        return await reduce(tree)

    trees = draw_trees(2)
    with pytest.warns(RuntimeWarning, match=r"note_first\(\) gets its leaves in an order"):
        results = pc.simulate(pc.chain(front, pc.bucketize(), note_first(), pc.average()), trees).trees
    assert first_paths == {"layer0", "layer1"}
    assert_close(results, [compute_mean(trees)] * 2)


def test_clipping_after_reordered_results_is_bitwise_identical_on_all_ranks():
    leaves = torch.full((200,), 5e-9, dtype=torch.float64)
    leaves[0] = 1  # the other squares are lost if they are added after this one
    trees = [list(leaves * (1 + rank)) for rank in range(2)]
    results = pc.simulate(pc.chain(rotate_results(), MEAN, pc.clip_by_global_norm(0.1)), trees).trees
    assert_close(results, [results[0]] * 2, rtol=0, atol=0)


def order_by_hash(tree):
    return {path: tree[path] for path in set(tree)}


@pc.transform(consensus=True)
async def iterate_over_set(tree, reduce):
    return await reduce(order_by_hash(tree))


def load_guide_pipelines():
    pipelines, namespace = [], {"__name__": __name__}
    pc.testing.check_pipeline = pipelines.append
    for block in read_blocks(DOCS / "extending.md", "python"):
        exec(block.text, namespace)
    return [pc.chain(pc.stateless(namespace["center"]), MEAN), *pipelines]


def run_rank(rank, store):
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    trees = draw_trees(2)
    for stage in (iterate_over_set(), pc.stateless(order_by_hash)):
        assert_close(pc.chain(stage, MEAN)(trees[rank]), compute_mean(trees))
    for pipeline in load_guide_pipelines():
        state, states = pipeline.init(trees[rank]), None
        for _ in range(pipeline.period + 1):
            expected = pc.simulate(pipeline, trees, states)  # simulated ranks share a hash seed
            result, state = pipeline.update(trees[rank], state)
            states = expected.states
            assert_close(result, expected.trees[rank], rtol=0, atol=0)
    dist.destroy_process_group()


def test_stages_are_correct_on_ranks_with_different_hash_seeds(tmp_path):
    store = (tmp_path / "store").as_uri()
    ranks = [
        scripts.start(__file__, str(rank), store, PYTHONHASHSEED=str(1 + rank), GLOO_SOCKET_IFNAME=LOOPBACK)
        for rank in range(2)
    ]
    outputs = [scripts.output_of(process) for process in ranks]
    assert [process.returncode for process in ranks] == [0, 0], "\n".join(outputs)


if __name__ == "__main__":
    run_rank(int(sys.argv[1]), sys.argv[2])
