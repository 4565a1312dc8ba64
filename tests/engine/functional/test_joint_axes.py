"""Tests that ``axis=`` with a tuple of mesh dims acts as a flat group, whose ranks are in JAX's order."""

import pickle

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from tests.support.nodes import launch_as
from tests.support.ranks import on_ranks

BOTH, REVERSED = ("a", "b"), ("b", "a")
AXES = {"a": 2, "b": 2, "c": 2}
# The ranks of that mesh along each joint axis, written out.
GROUPS = {
    ("a", "c"): [[0, 1, 4, 5], [2, 3, 6, 7]],
    ("c", "b"): [[0, 2, 1, 3], [4, 6, 5, 7]],
    ("c", "a", "b"): [[0, 2, 4, 6, 1, 3, 5, 7]],
}
PIPELINES = {
    "sqrt8": lambda axis: pc.chain(pc.bucketize(), pc.compress("sqrt8"), pc.average(axis=axis)),
    "feedback": lambda axis: pc.chain(pc.error_feedback(), pc.compress("int4"), pc.ring_reduce(axis=axis)),
    "nodes": lambda axis: pc.chain(pc.shard(), pc.compress("int8"), pc.all_to_all_avg(axis=axis)),
    "native": lambda axis: pc.all_reduce("sum", axis=axis),
    "median": lambda axis: pc.median_avg(axis=axis),
    "broadcast": lambda axis: pc.broadcast(root=1, axis=axis),
    "gossip": lambda axis: pc.gossip_avg("ring", axis=axis),
    "push_sum": lambda axis: pc.push_sum(axis=axis),
    "scatter": lambda axis: pc.reduce_scatter(axis=axis),
    "gather": lambda axis: pc.gather_shards(axis=axis),
    "clip": lambda axis: pc.clip_by_global_norm(1.0, axis=axis, parts="w"),
    "low_rank": lambda axis: pc.chain(pc.low_rank(1), pc.average(axis=axis)),
}


def draw_trees(ranks):
    generator = torch.Generator().manual_seed(0)
    shared = torch.randn(3, generator=generator)
    return [{"w": torch.randn(40, 30, generator=generator), "b": shared} for _ in range(ranks)]


def make_mesh(n):
    return init_device_mesh("cpu", (n // 2, 2), mesh_dim_names=BOTH)


def run_step(pipeline, tree, **options):
    return pipeline.update(tree, pipeline.init(tree), **options)[0]


@pytest.mark.parametrize("axis", GROUPS, ids="".join)
@pytest.mark.parametrize("name", PIPELINES)
def test_a_joint_axis_has_the_results_and_bytes_of_a_flat_group(name, axis):
    trees, pipeline = draw_trees(8), PIPELINES[name](axis)
    run = pc.simulate(pipeline, trees, axes=AXES, nodes=4)
    for ranks in GROUPS[axis]:
        flat = pc.simulate(PIPELINES[name](None), [trees[rank] for rank in ranks], nodes=[rank // 4 for rank in ranks])
        torch.testing.assert_close([run.trees[rank] for rank in ranks], flat.trees)
        assert [run.bytes[rank] for rank in ranks] == flat.bytes


@pytest.mark.parametrize("name", ["native", "broadcast", "gossip", "scatter", "clip", "median"])
def test_virtual_ranks_have_the_results_of_a_flat_group(name):
    trees, axis = draw_trees(8), ("c", "b")
    stacked = {path: torch.stack([tree[path] for tree in trees]) for path in trees[0]}
    results = pc.vmap(PIPELINES[name](axis), axes=AXES)(stacked)["w"]
    for ranks in GROUPS[axis]:
        flat = pc.simulate(PIPELINES[name](None), [trees[rank] for rank in ranks])
        torch.testing.assert_close(results[ranks], torch.stack([tree["w"] for tree in flat.trees]))


@on_ranks(4, 6)
def test_real_ranks_have_the_results_and_bytes_of_a_flat_group(rank, n):
    mesh, trees = make_mesh(n), draw_trees(n)
    ranks = [*range(0, n, 2), *range(1, n, 2)]
    with launch_as({"GROUP_RANK": str(rank // 2)}):
        for name, build in PIPELINES.items():
            flat = pc.simulate(build(None), [trees[each] for each in ranks], nodes=[each // 2 for each in ranks])
            with pc.traffic() as sent:
                result = run_step(build(REVERSED), trees[rank], group=mesh)
            torch.testing.assert_close(result, flat.trees[ranks.index(rank)], msg=name)
            assert sent.bytes == flat.bytes[ranks.index(rank)], name


def collect(x, axis, **options):
    n = pc.axis_size(axis, **options)
    return (
        pc.axis_index(axis, **options),
        pc.all_gather(x, axis=axis, **options),
        pc.all_gather(x, axis=axis, tiled=True, **options),
        pc.all_to_all(x, 0, 0, axis=axis, **options),
        pc.ppermute(x, [(index, (index + 1) % n) for index in range(n)], axis=axis, **options),
        pc.own_shard(x, axis=axis, **options),
    )


def expect_collected(rows, ranks, rank):
    own, index = rows[ranks], ranks.index(rank)
    return torch.tensor(index), own, own.flatten(), own[:, index], own[index - 1], own[index, index : index + 1]


def test_collectives_under_vmap_number_the_ranks_as_jax_does():
    for axis, groups in GROUPS.items():
        rows = torch.arange(8.0 * len(groups[0])).view(8, -1)
        results = pc.vmap(collect, axes=AXES)(rows, axis=axis)
        for ranks in groups:
            for rank in ranks:
                torch.testing.assert_close([each[rank] for each in results], list(expect_collected(rows, ranks, rank)))


@on_ranks(4)
def test_collectives_on_real_ranks_follow_axis_index_on_any_mesh(rank, n):
    rows = torch.arange(16.0).view(4, 4)
    cube = init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("a", "c", "b"))
    transposed = DeviceMesh("cpu", [[0, 2], [1, 3]], mesh_dim_names=BOTH)
    for mesh, axis, ranks in (
        (make_mesh(n), BOTH, [0, 1, 2, 3]),
        (make_mesh(n), REVERSED, [0, 2, 1, 3]),
        (cube, ("b", "c", "a"), [0, 2, 1, 3]),
        (transposed, BOTH, [0, 2, 1, 3]),
    ):
        torch.testing.assert_close(collect(rows[rank], axis, group=mesh), expect_collected(rows, ranks, rank))
    line = [rank // 2 * 2, rank // 2 * 2 + 1]
    results = collect(rows[rank, :2], ("c", "b"), group=cube)
    torch.testing.assert_close(results, expect_collected(rows[:, :2], line, rank))


@on_ranks(4)
def test_equal_meshes_send_at_once_without_mixing(rank, n):
    meshes, mean = [make_mesh(n), make_mesh(n)], pc.average(axis=BOTH)
    calls = [mean.start(torch.full((3,), rank + 10.0 * index), group=mesh) for index, mesh in enumerate(meshes)]
    assert [call.wait()[0][0] for call in calls] == [1.5, 11.5]

    meshes = [make_mesh(n), make_mesh(n)][:: 1 if rank else -1]
    for call in [mean.start(torch.ones(3), group=mesh) for mesh in meshes]:
        with pytest.raises(pc.TreeMismatchError, match="first use equal meshes in the same order"):
            call.wait()


@on_ranks(4)
def test_a_stage_that_fails_in_the_first_call_reaches_its_peers(rank, n):
    def fail_on_one_rank(tree):
        if rank == 3:
            raise MemoryError("out of memory")
        return tree

    mesh, mean = make_mesh(n), pc.average(axis=BOTH)
    with pytest.raises((MemoryError, pc.PeerLostError), match="out of memory"):
        pc.chain(pc.stateless(fail_on_one_rank), mean)(torch.ones(3), group=mesh)
    dist.barrier()
    assert mean(float(rank), group=mesh) == 1.5


@on_ranks(4, wrapper=["module", "ddp"])
def test_an_adapter_averages_along_a_joint_axis(rank, n, wrapper):
    torch.manual_seed(0)
    model, inputs = nn.Linear(3, 2), torch.randn(n, 3)
    expected = torch.autograd.grad(model(inputs).square().sum() / n, list(model.parameters()))
    model = DistributedDataParallel(model) if wrapper == "ddp" else model
    pc.attach(pc.chain(pc.bucketize(), pc.average(axis=BOTH)), model, group=make_mesh(n))
    for _ in range(3):
        model.zero_grad()
        model(inputs[rank]).square().sum().backward()
        torch.testing.assert_close(tuple(param.grad for param in model.parameters()), expected)


@on_ranks(4)
def test_buffers_get_one_median_over_a_joint_axis(rank, n):
    model = nn.BatchNorm1d(1)
    model.running_mean.fill_([1, 2, 4, 1000][rank])
    pc.sync_params(pc.local_sgd(every=1)(pc.median_avg(axis=BOTH)), model, {"step": 0}, group=make_mesh(n))
    assert model.running_mean == 3


@on_ranks(4)
def test_a_norm_counts_the_replicas_of_a_dtensor_once(rank, n):
    mesh, whole = make_mesh(n), torch.tensor([3.0, 4.0])
    clipped = pc.clip_by_global_norm(1.0, axis=BOTH)(
        distribute_tensor(whole, mesh, [Replicate(), Shard(0)]), group=mesh
    )
    torch.testing.assert_close(clipped.to_local(), whole[rank % 2 :][:1] / 5)


@on_ranks(4)
def test_a_norm_spans_a_dim_that_the_mesh_of_a_dtensor_lacks(rank, n):
    mesh, whole = make_mesh(n), torch.full((2,), 3.0 + rank // 2)
    clipped = pc.clip_by_global_norm(1.0, axis=BOTH)(distribute_tensor(whole, mesh["b"], [Shard(0)]), group=mesh)
    torch.testing.assert_close(clipped.to_local(), whole[:1] / 50**0.5)


def test_shard_takes_a_joint_axis_that_its_reducer_does_not_share():
    trees = draw_trees(8)
    run = pc.simulate(pc.chain(pc.shard(("c", "a")), pc.ring_reduce(axis="b")), trees, axes=AXES)
    torch.testing.assert_close(run.trees[5]["w"], torch.stack([tree["w"] for tree in trees]).mean(0))
    with pytest.raises(pc.PipelineError, match="hold different shards"):
        pc.chain(pc.shard("a"), pc.ring_reduce(axis=BOTH))


def test_the_norm_of_shards_may_name_their_dims_in_any_order():
    pipeline = pc.chain(pc.reduce_scatter(axis=BOTH), pc.clip_by_global_norm(1.0, axis=REVERSED, parts="*"))
    shards = pc.simulate(pipeline, [torch.ones(4)] * 4, axes={"a": 2, "b": 2}).trees
    torch.testing.assert_close(torch.stack(shards), torch.eye(4) / 2)


def test_a_plan_predicts_a_flat_group():
    like, link = {"w": torch.empty(1 << 16, device="meta")}, pc.Link(1e9)
    joint = pc.plan(PIPELINES["sqrt8"](BOTH), like, world={"a": 4, "b": 8}, link=link)
    flat = pc.plan(PIPELINES["sqrt8"](None), like, world=32, link=link)
    assert joint.bytes == flat.bytes


def test_a_tuple_prints_parses_and_pickles():
    pipeline = pc.average(axis=["a", "b"])
    assert pipeline == pc.average(axis=BOTH) == pc.parse(repr(pipeline)) == pickle.loads(pickle.dumps(pipeline))
    assert pc.average(axis=("a",)) == pc.average(axis="a")


@pytest.mark.parametrize(
    ("axis", "error", "message"),
    [
        (None, pc.PipelineError, r"average\(axis=\('a', 'b'\)\) for all its ranks"),
        (("a", "z"), pc.PipelineError, "no dim 'z'; its dims are 'a', 'b'"),
        (("a", "a"), ValueError, "different names"),
        ((), ValueError, "one or more"),
        (("a", 0), TypeError, "or a tuple of names"),
    ],
)
def test_a_bad_axis_raises(axis, error, message):
    with pytest.raises(error, match=message):
        pc.simulate(pc.average(axis=axis), [torch.ones(1)] * 4, axes={"a": 2, "b": 2})
