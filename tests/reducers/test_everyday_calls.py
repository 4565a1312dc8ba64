"""Test Python scalars as leaves, max and min reductions, and `all_gather`, against plain Python arithmetic."""

import math
import os
import pickle
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

import ptcollect as pc
from tests.support.ranks import on_ranks

SUM, MAX, MIN = (pc.all_reduce(op) for op in ("sum", "max", "min"))


def assert_same_numbers(got, expected):
    assert got == expected
    assert {key: type(value) for key, value in got.items()} == {key: type(value) for key, value in expected.items()}


def make_metrics(rank):
    return {"loss": 0.25 * rank, "tokens": 2**53 + rank, "stop": rank == 1}


def make_leaf(rank, dtype=torch.float64):
    return (torch.randn(3, 2, generator=torch.Generator().manual_seed(rank)) * 20).abs().to(dtype).t()


@on_ranks(1, 3)
def test_python_numbers_come_back_as_python_numbers(rank, n):
    own = make_metrics(rank)
    columns = {key: [make_metrics(each)[key] for each in range(n)] for key in own}
    for pipeline, combine in ((SUM, sum), (MAX, max), (MIN, min), (pc.broadcast(n - 1), lambda values: values[-1])):
        expected = {key: combine(values) for key, values in columns.items()}
        assert_same_numbers(pipeline(own), expected)
        assert_same_numbers(pipeline.start(own).wait()[0], expected)
    mean = pc.average()({"correct": rank**2, "stop": rank == 0})
    assert_same_numbers(mean, {"correct": sum(each**2 for each in range(n)) / n, "stop": 1 / n})


@on_ranks(2)
def test_numpy_scalars_count_as_python_numbers(rank, n):
    loss = np.mean([0.5, 1.5 + rank])
    own = {"loss": loss, "stop": loss > 1, "tokens": np.int32(3 + rank), "norm": np.float32(rank)}
    assert_same_numbers(MAX(own), {"loss": 1.5, "stop": True, "tokens": 4, "norm": 1.0})
    assert_same_numbers(SUM(own), {"loss": 2.5, "stop": 1, "tokens": 7, "norm": 1.0})


@pytest.mark.parametrize(
    "call",
    [
        lambda: pc.all_reduce(1.5, op="max"),
        lambda: pc.all_reduce({"loss": 1.5}),
        lambda: pc.average({"loss": 1.5}),
        lambda: pc.ring_reduce([3, 4]),
        lambda: pc.all_to_all_avg(7),
    ],
)
def test_passing_scalar_data_to_a_reducer_factory_raises_a_usage_hint(call):
    with pytest.raises(pc.PipelineError, match="create the pipeline first, then call it on the tensors"):
        call()


@on_ranks(2)
def test_partition_applies_a_different_reducer_to_each_python_scalar(rank, n):
    pipeline = pc.partition({"tokens": SUM, "stop": MAX, "w": "int8", "*": pc.average()})
    tree = make_metrics(rank) | {"correct": rank, "w": torch.full((3,), 2.0 * rank)}
    result, _ = pipeline.update(tree, pipeline.init(tree))
    torch.testing.assert_close(result.pop("w"), torch.ones(3), rtol=0.01, atol=0)
    assert_same_numbers(result, {"loss": 0.125, "tokens": 2**54 + 1, "stop": True, "correct": 0.5})


@on_ranks(2)
def test_weighted_mean_accepts_an_int_on_one_rank_and_a_float_on_another(rank, n):
    assert pc.average()([0, 2.0][rank], weight=[1, 3][rank]) == 1.5


@on_ranks(2)
def test_mismatched_types_ops_or_shapes_across_ranks_raise(rank, n):
    with pytest.raises(pc.TreeMismatchError, match=r"'n': rank 0 has a Python int, rank 1 has a Python float"):
        SUM({"n": [0, 0.5][rank]})
    with pytest.raises(pc.TreeMismatchError, match=r"a Python int, rank 1 has \(\) int64"):
        SUM({"n": [0, torch.tensor(1)][rank]})
    with pytest.raises(pc.TreeMismatchError, match="None on rank 0 and a Python int on rank 1; pass a number"):
        SUM({"n": [None, 1][rank]}, missing="zeros")
    with pytest.raises(pc.TreeMismatchError, match=r'all_reduce\(op="max"\), rank 1 has all_reduce\(op="min"\)'):
        [MAX, MIN][rank](1)
    with pytest.raises(pc.TreeMismatchError, match=r"'x': rank 0 has \(1,\) float32, rank 1 has \(2,\) float32"):
        pc.all_gather({"x": torch.zeros(rank + 1)})
    with pytest.raises(ValueError if rank else pc.PeerLostError, match="so that the result fits in int64"):
        SUM(rank * 2**62)
    assert SUM(rank) == 1


@on_ranks(2)
def test_fullgraph_compile_rejects_python_scalars(rank, n):
    compiled = torch.compile(lambda x: SUM({"x": x, "n": 3}), backend="eager", fullgraph=True)
    with pytest.raises(pc.PipelineError, match="cannot return a Python number"):
        compiled(torch.ones(1))


@pytest.mark.parametrize("n", [2, 3, 5, 8])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int32])
def test_max_and_min_reductions_are_exact(n, dtype):
    leaves = torch.stack([make_leaf(rank, dtype) for rank in range(n)])
    for reducer, expected in ((MAX, leaves.amax(0)), (MIN, leaves.amin(0))):
        pipeline = pc.chain(pc.bucketize(), reducer)
        for result in (*pc.simulate(pipeline, list(leaves)).trees, *pc.vmap(pipeline)(leaves)):
            torch.testing.assert_close(result, expected, rtol=0, atol=0)


def test_max_propagates_nan_and_is_bitwise_identical_on_all_ranks():
    rows = torch.tensor([[math.nan, -math.inf, 0.0], [1, -math.inf, -0.0], [2, -math.inf, -0.0]])
    assert {repr(result.tolist()) for result in pc.simulate(MAX, list(rows)).trees} == {"[nan, -inf, 0.0]"}
    assert pc.simulate(pc.chain(pc.compress("bf16"), MAX), [1.001, 0.0, 0.5]).trees == [1.0] * 3


def test_torch_reduce_ops_are_equivalent_to_their_string_names():
    ops = {"mean": dist.ReduceOp.AVG, "sum": dist.ReduceOp.SUM, "max": dist.ReduceOp.MAX, "min": dist.ReduceOp.MIN}
    for name, op in ops.items():
        pipeline = pc.all_reduce(op)
        assert pipeline == pc.all_reduce(op=name) == pc.all_reduce(dist.ReduceOp(op))
        assert pipeline == pc.parse(repr(pipeline)) == pickle.loads(pickle.dumps(pipeline))
    with pytest.raises(ValueError, match="got 'product'"):
        pc.all_reduce(dist.ReduceOp.PRODUCT)
    with pytest.raises(ValueError, match=r"use all_reduce\(op='max'\)"):
        pc.ring_reduce(dist.ReduceOp.MAX)


def test_max_rejects_differentiation_sharding_and_complex_inputs():
    with pytest.raises(pc.PipelineError, match="has no derivative"):
        torch.func.grad(lambda x: pc.vmap(MAX)(x).sum())(torch.arange(2.0))
    with pytest.raises(pc.PipelineError, match="needs a reducer that gives every rank a mean or sum"):
        pc.chain(pc.shard("local"), pc.all_reduce("max", axis="node"))
    with pytest.raises(pc.PipelineError, match="is complex"):
        pc.simulate(MAX, [torch.tensor(1j)] * 2)


def test_collectives_on_python_scalars_return_tensors_under_vmap():
    result = pc.vmap(lambda x: (x / SUM(1), pc.average()(3), MAX(x > 4), pc.all_gather(7)))(torch.tensor([2.0, 6.0]))
    assert [each.tolist() for each in result] == [[1, 3], [3, 3], [True, True], [[7, 7], [7, 7]]]


def make_tree(rank):
    dtypes = (torch.float32, torch.float32, torch.bfloat16, torch.int16, torch.bool, torch.complex64)
    leaves = [make_leaf(rank + 10 * index, dtype) for index, dtype in enumerate(dtypes)]
    return [*leaves, torch.tensor(math.nan if rank else 1.0), torch.zeros(0, 2, dtype=torch.float16)]


def stack_trees(ranks):
    return [torch.stack(column) for column in zip(*map(make_tree, ranks), strict=True)]


@on_ranks(1, 3)
def test_all_gather_stacks_every_leaf(rank, n):
    gathered = pc.all_gather({"tensors": make_tree(rank), "none": None, **make_metrics(rank)})
    torch.testing.assert_close(gathered["tensors"], stack_trees(range(n)), rtol=0, atol=0, equal_nan=True)
    assert gathered["none"] is None
    for each in range(n):
        assert_same_numbers({key: gathered[key][each].item() for key in make_metrics(0)}, make_metrics(each))


def test_passing_all_gather_to_chain_raises():
    with pytest.raises(pc.PipelineError, match="call it on a tree, or use all_gather_avg"):
        pc.chain(pc.bucketize(), pc.all_gather)


def test_all_gather_gradient_sums_over_the_gathered_mesh_axis():
    gradient = torch.func.grad(lambda x: pc.all_gather(x, axis="b").square().sum())
    assert pc.vmap(gradient, axes={"a": 2, "b": 2})(torch.arange(4.0)).tolist() == [0, 4, 8, 12]


def test_all_gather_under_vmap_gathers_along_the_named_axis():
    gather = pc.vmap(lambda tree: pc.all_gather(tree, axis="node"), axes={"node": 3, "local": 2})
    on_rank_3 = [leaf[3] for leaf in gather(stack_trees(range(6)))]
    torch.testing.assert_close(on_rank_3, stack_trees([1, 3, 5]), rtol=0, atol=0, equal_nan=True)


@on_ranks(4)
def test_all_gather_on_a_mesh_gathers_along_the_named_axis(rank, n):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    assert pc.all_gather(rank, group=mesh, axis="node").tolist() == [rank % 2, rank % 2 + 2]
    with pytest.raises(pc.PipelineError, match="is a DTensor"):
        pc.all_gather(DTensor.from_local(torch.ones(2), mesh["local"], [Shard(0)]), group=mesh["node"])


@on_ranks(3)
def test_contrastive_loss_gradient_through_all_gather_matches_a_single_process(rank, n):
    def compute_loss(own, gathered):
        return (own @ gathered.flatten(0, 1).t() / 500).logsumexp(1).sum()

    leaves = torch.stack([make_leaf(each) for each in range(n)])
    expected = torch.func.grad(lambda x: sum(compute_loss(own, x) for own in x))(leaves)
    own = leaves[rank].clone().requires_grad_()
    compute_loss(own, pc.all_gather(own, differentiable=True)).backward()
    torch.testing.assert_close(own.grad, expected[rank])
    virtual = pc.vmap(torch.func.grad(lambda x: compute_loss(x, pc.all_gather(x))))(leaves)
    torch.testing.assert_close(virtual, expected)


@pytest.mark.parametrize(("world", "mebibytes", "rounds"), [(3, 2, 4), (8, 4, 2), (8, 7, 14), (64, 100, 2)])
def test_average_takes_a_ring_only_for_large_buckets_on_few_ranks(world, mebibytes, rounds):
    leaf = torch.empty(mebibytes << 18, device="meta")
    assert (
        max(pc.plan(pc.average(), {"w": leaf}, world=world, link=pc.Link("1gbit"), every_rank=False).rounds) == rounds
    )


@on_ranks(3)
def test_gloo_exchanges_go_through_batch_isend_irecv(rank, n):
    with mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="0"):
        group = dist.new_group()
        pc.average()(0.0, group=group)  # connects
    for reducer in (pc.ring_reduce(), pc.all_to_all_avg()):
        with mock.patch.object(dist, "batch_isend_irecv", wraps=dist.batch_isend_irecv) as start:
            assert reducer(torch.full((300,), 3.0 * rank), group=group, check="off").tolist() == [3] * 300
        ops = [op for call in start.call_args_list for op in call.args[0]]
        assert sum(op.tensor.nbytes for op in ops if op.is_send) == 1200 * 2 * (n - 1) // n


@on_ranks(2, text=["dense", "sqrt8", "int8"])
def test_a_bucket_of_float16_leaves_is_averaged_under_bfloat16_autocast(rank, n, text):
    pipeline, leaves = pc.parse(text), [torch.full((size,), 1.0 + rank, dtype=torch.float16) for size in (3, 5)]
    with torch.autocast("cpu", torch.bfloat16):
        means, _ = pipeline.update(leaves, pipeline.init(leaves))
    torch.testing.assert_close(means, [torch.full_like(leaf, 1.5) for leaf in leaves])
