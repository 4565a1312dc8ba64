"""The mean of an integer tensor is a float, and exact beside any codec. The oracle is the float64 mean."""

import warnings

import pytest
import torch

import ptcollect as pc
from tests.support.ranks import on_ranks

MEAN = pc.average()


@pc.transform(consensus=True, leafwise=True)
async def pass_on(tree, reduce):
    return await reduce(tree)


PIPELINES = [
    MEAN,
    *map(pc.parse, ["sqrt4", "topk", "low_rank"]),
    pc.chain(pc.momentum(0.5), pc.all_reduce(), pc.clip_by_global_norm(0.1), pc.momentum(0.5)),
    pc.chain(pc.shard(), pc.compress("int4"), pc.ring_reduce()),
    pc.chain(pc.tiles(), pc.compress("int8"), pc.all_to_all_avg()),
    pc.chain(pc.compress("sign"), pc.all_gather_avg()),
    pc.partition({"w": pc.chain(pass_on(), MEAN), "*": MEAN}),
    pc.chain(pc.skip_nonfinite(), pc.piecewise({0: "dense", 1: "int8"})),
    pc.partition({"w": "int8", "*": "sqrt8"}),
    pc.gossip_avg("complete"),
]


def make_tree(rank):
    generator = torch.Generator().manual_seed(rank)
    counts = torch.randint(2**40, (8, 8), generator=generator)
    return {"w": torch.randn(8, 8, generator=generator), "counts": counts, "small": (counts[0] % 200).to(torch.uint8)}


def check_counters(results, n):
    for path, dtype in {"counts": torch.float64, "small": torch.float32}.items():
        expected = sum(make_tree(rank)[path].double() for rank in range(n)) / n
        torch.testing.assert_close(results[path], expected.to(dtype), rtol=1e-15, atol=0)


@pytest.mark.parametrize("pipeline", PIPELINES, ids=repr)
def test_counters_are_averaged_exactly_and_change_no_other_leaf(pipeline):
    trees, states, plain_states = [make_tree(rank) for rank in range(4)], None, None
    for _ in range(2):
        run = pc.simulate(pipeline, trees, states, nodes=2)
        plain = pc.simulate(pipeline, [{"w": tree["w"]} for tree in trees], plain_states, nodes=2)
        check_counters(run.trees[1], 4)
        assert torch.equal(run.trees[1]["w"], plain.trees[1]["w"])
        states, plain_states = run.states, plain.states
    stacked = {path: torch.stack([tree[path] for tree in trees]) for path in trees[0]}
    virtual, _ = pc.vmap(lambda tree: pipeline.update(tree, pipeline.init(tree)))(stacked)
    check_counters({path: x[1] for path, x in virtual.items()}, 4)


@on_ranks(3)
def test_real_ranks_get_floats_and_adapters_write_integers(rank, n):
    check_counters(MEAN(make_tree(rank)), n)
    check_counters(pc.parse("sqrt8").start(make_tree(rank)).wait()[0], n)
    assert MEAN(torch.tensor(rank), weight=1 + rank) == pytest.approx(8 / 6)
    for text in ("dense", "sqrt8", "chain(clip_by_global_norm(1.0), average())"):
        check_counters(pc.parse(text)(make_tree(rank), loss_scale=3.0), n)
    assert pc.chain(MEAN, pc.scale(0.5))(torch.tensor(rank)) == 0.5
    buffer = torch.tensor(rank * rank)
    pc.sync_params(MEAN, {"count": buffer})
    assert (buffer.dtype, buffer.item()) == (torch.int64, 2)


@on_ranks(2)
def test_one_graph_returns_floats(rank, n):
    warnings.filterwarnings("ignore", ".*torch.jit.script")  # from the compiler's imports
    torch.compiler.reset()
    mean = torch.compile(lambda tree: {k: x * 1 for k, x in MEAN(tree).items()}, fullgraph=True, backend="aot_eager")
    check_counters(mean(make_tree(rank)), n)


def test_custom_maps_and_transforms_get_and_return_integers():
    cap, counts = pc.stateless(lambda x: x.clamp(max=4) << 1), [torch.tensor([2, 4]), torch.tensor([3, 5])]
    pipelines = pc.chain(cap, MEAN), pc.chain(MEAN, cap), pc.chain(pass_on(), MEAN)
    results = [pc.simulate(each, counts).trees[0] for each in pipelines]
    assert [result.tolist() for result in results] == [[5, 8], [4, 8], [2, 4]]
    assert {result.dtype for result in results} == {torch.int64}


def test_sums_extremes_copies_and_weights_stay_integers():
    counts = [torch.tensor([2**60 + 1]), torch.tensor([2])]
    pipelines = pc.all_reduce("sum"), pc.all_reduce("max"), pc.broadcast(), pc.chain(pc.local_sgd(2), MEAN)
    assert [pc.simulate(each, counts).trees[0].item() for each in pipelines] == [2**60 + 3, *[2**60 + 1] * 3]
