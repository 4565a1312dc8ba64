"""Test ``shard()`` without an axis, which detects the nodes, across node layouts in `simulate`, `plan` and `vmap`."""

import pickle
from dataclasses import dataclass

import pytest
import torch

import ptcollect as pc
from tests.support import oracle, tables
from tests.support.codec_table import CODECS, Books, gradients, run, same_data

LAYOUTS = ((0, 0, 1, 1), (0, 1, 2, 0, 1, 2), (0, 1, 1, 0, 0, 1))
SETTINGS = [{"nodes": nodes, "backend": backend} for nodes in LAYOUTS for backend in ("gloo", "nccl")]
every_setting = pytest.mark.parametrize("setting", SETTINGS, ids=str)
every_backend = pytest.mark.parametrize("backend", ["gloo", "nccl"])
SQRT8 = pc.compress("sqrt8")
CHAIN = pc.chain(pc.bucketize(), pc.shard(), SQRT8, pc.all_to_all_avg())
FLAT = pc.chain(pc.bucketize(), SQRT8, pc.all_to_all_avg())


@pc.reducer
async def gathered_mean(x, comm):
    data = await comm.all_gather(comm.encode(x).data, among=comm.between_nodes if comm.nodes[1:] else None)
    return sum(comm.decode(pc.Packet(part, len(x))) for part in data.chunk(comm.size)) / comm.size


@dataclass(frozen=True, repr=False)
class AddRankSum(pc.Transform):
    leafwise = elementwise = consensus = True

    async def update(self, inner, tree, state, context):
        total = await context.all_reduce(torch.tensor(10.0**context.rank))
        out, inner_state = await inner.apply(tree, state["inner"], context)
        return {path: leaf + total for path, leaf in out.items()}, {"inner": inner_state}


REDUCERS = (pc.all_to_all_avg, pc.ring_reduce, pc.all_gather_avg, pc.auto_reduce, pc.average, pc.all_reduce)


def draw(n, dtype=torch.float32, step=0):
    generator = torch.Generator().manual_seed(step)
    shapes = {"weight": (96, 128), "bias": (37,), "gain": ()}
    return [{k: torch.randn(shape, generator=generator).to(dtype) for k, shape in shapes.items()} for _ in range(n)]


def list_outcome(simulation):
    return [simulation.trees, simulation.states, simulation.bytes, simulation.messages, simulation.rounds]


@every_setting
@pytest.mark.parametrize("reducer", REDUCERS, ids=lambda each: each.__name__)
def test_shard_matches_the_float64_mean(setting, reducer):
    pipeline = pc.chain(pc.bucketize(64), pc.shard(), reducer())
    for name in ("mixed", "strided", "complex", "integers", "narrow", "numel_1"):
        trees = tables.trees(name, len(setting["nodes"]))
        results = pc.simulate(pipeline, trees, **setting).trees
        expected = oracle.expected([oracle.mean()], trees, float_means=True)[0]
        assert all(oracle.same_bits(each, results[0]) for each in results), name
        for leaf, before, right in zip(oracle.leaves(results[0]), oracle.leaves(trees[0]), expected, strict=True):
            if leaf is not None:
                assert not oracle.complaint(leaf, right), name
                assert (leaf.dtype, oracle.strides(leaf)) == (
                    oracle.mean_dtype(before.dtype),
                    oracle.strides(before),
                ), name


@every_setting
def test_custom_stages_see_one_rank_per_node(setting):
    inputs = [torch.full((12,), 6.0 * 2**rank) for rank in range(len(setting["nodes"]))]
    results = pc.simulate(pc.chain(pc.shard(), AddRankSum(), gathered_mean()), inputs, **setting).trees
    expected = torch.stack(inputs).mean(0) + sum(10.0**node for node in set(setting["nodes"]))
    assert all(torch.equal(each, expected) for each in results)


@pytest.mark.parametrize("reducer", [pc.all_to_all_avg, pc.ring_reduce, gathered_mean], ids=lambda each: each.__name__)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
def test_sharding_by_detected_nodes_matches_an_explicit_mesh_on_gloo_and_nccl(reducer, dtype):
    on_mesh = pc.chain(pc.bucketize(), pc.shard("local"), SQRT8, reducer(axis="node"))
    expected = pc.simulate(on_mesh, draw(12, dtype), axes={"node": 4, "local": 3})
    for backend in ("gloo", "nccl"):
        found = pc.simulate(
            pc.chain(pc.bucketize(), pc.shard(), SQRT8, reducer()), draw(12, dtype), nodes=3, backend=backend
        )
        assert same_data(found.trees, expected.trees)
        assert (found.messages, found.rounds) == (expected.messages, expected.rounds)
        sends_packets = reducer is not gathered_mean and dtype != torch.float16
        assert found.bytes < expected.bytes if sends_packets else found.bytes == expected.bytes


@every_backend
@pytest.mark.parametrize("nodes", [(0,), (0, 1), (0, 0, 0), (0, 1, 2)], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_shard_has_no_effect_with_one_node_or_one_rank_per_node(backend, nodes, dtype):
    for first in (pc.chain(), pc.error_feedback()):
        trees = draw(len(nodes), dtype)
        ours, flat = (pc.simulate(pc.chain(first, each), trees, nodes=nodes, backend=backend) for each in (CHAIN, FLAT))
        assert same_data(list_outcome(ours), list_outcome(flat))


def test_unequal_node_sizes_fall_back_to_a_flat_reduction_with_one_warning():
    trees, nodes = draw(5), (0, 0, 0, 1, 1)
    with pytest.warns(RuntimeWarning, match=r"shard\(\) expected nodes of equal size, got 2 to 3.*average") as caught:
        found = pc.simulate(CHAIN, trees, nodes=nodes)
    assert len(caught) == 1
    assert same_data(list_outcome(found), list_outcome(pc.simulate(FLAT, trees, nodes=nodes)))
    pc.simulate(pc.chain(pc.shard(), pc.average()), trees, nodes=nodes)  # it has its own levels, so nothing warns


def test_uneven_node_warning_on_a_mesh_does_not_recommend_the_average_reducer():
    with pytest.warns(RuntimeWarning, match="1 to 2 ranks of the reducer's group or mesh dim.*on each node$"):
        pc.simulate(pc.chain(pc.shard(), pc.average(axis="data")), draw(6), axes={"data": 3, "tensor": 2}, nodes=3)


def test_only_the_sum_within_a_node_is_uncompressed():
    numel, nodes, node_size = 8 * 3 * 256, 3, 4
    sent = pc.simulate(CHAIN, [torch.ones(numel)] * (nodes * node_size), nodes=node_size).bytes
    packet = (numel // node_size // nodes) * 260 // 256
    scattered = (node_size - 1) * 4 * numel // node_size
    gathered = (node_size - 1) * nodes * (packet + -packet % 16)
    assert set(sent) == {scattered + 2 * (nodes - 1) * packet + gathered}


@pytest.mark.parametrize("codec", CODECS, ids=repr)
def test_error_feedback_conserves_gradients(codec):
    turn = CODECS.index(codec)
    setting = SETTINGS[turn % len(SETTINGS)]
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize(200), pc.shard(), pc.compress(codec), pc.all_to_all_avg())
    states, books = run(pipeline, len(setting["nodes"]), 2, Books(len(setting["nodes"]), 0), **setting)
    books.check(states, gradients(0, 0))


@every_backend
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("op", ["mean", "sum"])
def test_residuals_are_conserved_when_the_nodes_change(backend, dtype, op):
    pipeline = pc.chain(pc.error_feedback(), pc.bucketize(), pc.shard(), pc.compress("int4"), pc.ring_reduce(op))
    states, missing, combine = None, 0, getattr(torch, op)
    for step, nodes in enumerate([2, 2, 6, 3, 3]):
        trees = draw(6, dtype, step)
        found = pc.simulate(pipeline, trees, states, nodes=nodes, backend=backend)
        states = found.states
        missing += combine(torch.stack([tree["weight"] for tree in trees]).double(), 0) - found.trees[0]["weight"]
    residuals = torch.stack([state["error_feedback"]["residual"]["weight"] for state in states])
    assert missing.abs().max() > 0.01
    torch.testing.assert_close(combine(residuals.double(), 0), missing, rtol=0, atol=2e-5)


@pytest.mark.parametrize("nodes", [None, 2, (0, 1, 2, 0, 1, 2)], ids=str)
@pytest.mark.parametrize(
    "pipeline",
    [
        CHAIN,
        pc.chain(pc.error_feedback(), CHAIN),
        pc.chain(pc.diloco(2), pc.error_feedback(), CHAIN),
        pc.chain(pc.error_feedback(), pc.low_rank(2), CHAIN),
        pc.chain(pc.compress("bf16"), pc.shard(), pc.compress("int4"), pc.ring_reduce()),
    ],
    ids=repr,
)
def test_sharded_pipelines_pass_check_pipeline(pipeline, nodes):
    pc.testing.check_pipeline(pipeline, nodes=nodes)


def test_shard_on_a_mesh_splits_the_reducer_axis_by_node():
    pipeline = pc.chain(pc.shard(), pc.ring_reduce(axis="data"))
    inputs = torch.arange(64.0).view(4, 2, 8) ** 2
    found = pc.simulate(pipeline, list(inputs.flatten(0, 1)), axes={"data": 4, "tensor": 2}, nodes=4)
    assert torch.equal(torch.stack(found.trees), inputs.mean(0).repeat(4, 1))
    assert found.rounds == [4] * 8  # a flat ring has 6


@every_backend
@pytest.mark.parametrize("reducer", [*REDUCERS, gathered_mean], ids=lambda each: each.__name__)
def test_traffic_planned_from_a_single_rank_matches_the_full_simulation(backend, reducer):
    pipeline, x = pc.chain(pc.shard(), pc.compress("bf16"), reducer()), torch.ones(12 << 14)
    options = {"link": pc.two_level(pc.Link("100gbit"), pc.Link("10mbit"), 4), "backend": backend}
    planned = pc.plan(pipeline, x, world=12, every_rank=reducer is pc.auto_reduce, **options)
    simulated = pc.simulate(pipeline, [x] * 12, **options)
    assert (planned.bytes, planned.messages, planned.rounds) == (simulated.bytes, simulated.messages, simulated.rounds)
    assert planned.seconds == pytest.approx(max(simulated.seconds), rel=0.25)


def test_shard_under_vmap_acts_as_one_node_and_has_the_derivative_of_a_mean():
    x, weights = torch.randn(2, 4, 600, generator=torch.Generator().manual_seed(0))
    result = pc.vmap(CHAIN)(x.requires_grad_())
    assert torch.equal(result, torch.stack(pc.simulate(FLAT, list(x.detach())).trees))
    torch.testing.assert_close(torch.autograd.grad(result, x, weights)[0], weights.mean(0).expand_as(x))


def test_sharded_pipeline_round_trips_through_repr_and_pickle():
    assert repr(CHAIN) == 'chain(bucketize(), shard(), compress("sqrt8"), all_to_all_avg())'
    assert pc.parse(repr(CHAIN)) == pickle.loads(pickle.dumps(CHAIN)) == CHAIN


@pytest.mark.parametrize(
    ("inner", "advice"),
    [
        (FLAT, r"write chain\(bucketize\(\), shard\(\)"),
        (pc.chain(pc.error_feedback(), SQRT8, pc.ring_reduce()), r"write chain\(error_feedback\(\), shard\(\)"),
        (pc.median_avg(), r"every rank a mean or sum.*chain\(shard\(\), all_to_all_avg\(\)\)"),
        (pc.capped_avg(), r"would depend on which ranks share a node; leave shard\(\) out"),
        (pc.senders_avg(), "would depend on which ranks share a node"),
        (pc.chain(pc.shard("a"), pc.ring_reduce(axis="b")), "detect nodes along only one mesh dim"),
    ],
    ids=repr,
)
def test_invalid_stage_after_shard_raises_with_a_suggested_fix(inner, advice):
    with pytest.raises(pc.PipelineError, match=advice):
        pc.chain(pc.shard(), inner)
