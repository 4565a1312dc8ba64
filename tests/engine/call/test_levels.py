"""Tests the order of requests in a hierarchical reduction: both links work at once, and no bit depends on that."""

from contextlib import contextmanager
from importlib import import_module
from unittest import mock

import pytest
import torch

import ptcollect as pc
from ptcollect.engine.simulation.network import WaitingForMail
from ptcollect.stages.comm import chunk as pieces

simulate = import_module("ptcollect.engine.simulation.simulate")
MIB = 1 << 20
SQRT8 = pc.compress("sqrt8")
PIPELINES = {
    "all_to_all": pc.chain(pc.shard(), SQRT8, pc.all_to_all_avg()),
    "ring": pc.chain(pc.shard(), SQRT8, pc.ring_reduce()),
    "average": pc.chain(SQRT8, pc.average()),
}


@contextmanager
def record_links():
    """Yield a list that gets rank 0's requests in flight, as (within its node of two, between nodes), at each post."""
    history, in_flight = [], {}
    post, result = simulate._Rank._post, WaitingForMail.result

    def note_post(rank, request, task):
        handle = post(rank, request, task)
        if rank.rank == 0 and not handle.request.control:
            in_flight[id(handle)] = any(peer > 1 for peer in handle.request.receive)
            between = sum(in_flight.values())
            history.append((len(in_flight) - between, between))
        return handle

    def note_result(handle):
        in_flight.pop(id(handle), None)
        return result(handle)

    with (
        mock.patch.object(simulate._Rank, "_post", note_post),
        mock.patch.object(WaitingForMail, "result", note_result),
    ):
        yield history


def trace_call(name, backend, sizes, nodes=2, **options):
    tree = [torch.empty(size // 4, device="meta") for size in sizes]
    with record_links() as history:
        pc.simulate(PIPELINES[name], [tree] * 2 * nodes, nodes=2, backend=backend, check="off", **options)
    return history


@pytest.mark.parametrize("name", PIPELINES)
@pytest.mark.parametrize(
    ("backend", "sizes"), [("gloo", [8 * MIB] * 6), ("nccl", [64 * MIB] * 6), ("nccl", [768 * MIB])], ids=str
)
def test_the_uplink_is_busy_from_the_first_sum_to_the_last_gather(name, backend, sizes):
    history = trace_call(name, backend, sizes)
    assert len(history) == 6 * 4  # buckets or pieces, and their requests
    assert all(between for _, between in history[1:-1])
    assert max(within + between for within, between in history) == 3  # a sum, a transfer and a gather


@pytest.mark.parametrize("name", PIPELINES)
def test_the_rule_holds_for_more_nodes(name):
    history = trace_call(name, "nccl", [768 * MIB], nodes=3)
    assert all(between for _, between in history[1:-1])
    assert (1, 1) in history


@pytest.mark.parametrize("name", PIPELINES)
@pytest.mark.parametrize(
    ("size", "latency", "expected"), [(MIB, "1ms", 7 + 4), (4, "1ms", 15 + 8), (MIB, "20ms", 23 + 4)]
)
def test_small_buckets_share_the_uplink_up_to_a_limit_in_bytes(name, size, latency, expected):
    """The last bucket starts just below the uplink's limit, and all those within the node follow it there."""
    history = trace_call(name, "gloo", [size] * 30, link=pc.Link("1gbit", latency=latency))
    assert max(between for _, between in history) == expected


@pc.reducer
async def tree_avg(x, comm):
    """Sum along a binomial tree of four ranks, and send the mean back. Ranks make different numbers of requests."""
    rank, distances = comm.rank, [1, 2]
    for distance in distances:
        if rank % (2 * distance) == distance:
            await comm.exchange(send={rank - distance: comm.encode(x)}, recv={})
        elif rank % (2 * distance) == 0:
            x = x + comm.decode((await comm.exchange(send={}, recv={rank + distance: len(x)}))[rank + distance])
    for distance in reversed(distances):
        if rank % (2 * distance) == distance:
            x = comm.decode((await comm.exchange(send={}, recv={rank - distance: len(x)}))[rank - distance])
        elif rank % (2 * distance) == 0:
            await comm.exchange(send={rank + distance: comm.encode(x)}, recv={})
    return x / comm.size


def assert_mean(pipeline, sizes, **options):
    trees = [{name: torch.full((size,), float(rank)) for name, size in sizes.items()} for rank in range(4)]
    for tree in pc.simulate(pipeline, trees, nodes=2, **options).trees:
        torch.testing.assert_close(tree, {name: torch.full((size,), 1.5) for name, size in sizes.items()})


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_a_hierarchical_branch_runs_beside_a_reducer_with_unequal_requests(backend):
    for branch in (PIPELINES["average"], PIPELINES["all_to_all"]):
        pipeline = pc.partition({"h*": branch, "f*": tree_avg()})
        assert_mean(pipeline, dict.fromkeys(("h0", "h1", "h2", "f0", "f1"), 64), backend=backend)


@pytest.mark.parametrize("reducer", [pc.all_to_all_avg(), pc.ring_reduce()], ids=repr)
@pytest.mark.parametrize("size", [511, 639, 895])
def test_unequal_shards_are_cut_into_equally_many_pieces(reducer, size):
    sizes = {f"h{i}": size if i in (3, 16) else 64 for i in range(20)}
    with mock.patch.object(pieces, "PIECE", 64):
        assert_mean(pc.chain(pc.shard(), reducer), sizes)


@pytest.mark.parametrize(
    ("pipeline", "axes"),
    [
        (pc.chain(pc.shard(), pc.average()), None),  # it chooses its algorithm by the size of a shard
        (pc.chain(pc.shard(), pc.auto_reduce()), None),
        (pc.partition({"*": PIPELINES["average"]}), None),  # ranks may have different local leaves
        (pc.chain(SQRT8, pc.average(axis="node")), {"node": 4, "local": 2}),  # its groups may differ in their nodes
    ],
    ids=repr,
)
def test_requests_have_no_level_where_ranks_could_make_different_ones(pipeline, axes):
    levels, post = set(), simulate._Rank._post

    def note_level(rank, request, task):
        levels.add(request.level)
        return post(rank, request, task)

    with mock.patch.object(simulate._Rank, "_post", note_level):
        pc.simulate(pipeline, [[torch.ones(64)] * 3] * 8, nodes=4, axes=axes)
    assert levels == {None}


def draw(n, dtype, shape):
    generator = torch.Generator().manual_seed(0)
    return [{"large": torch.randn(shape, generator=generator).to(dtype), "small": torch.ones(5) * r} for r in range(n)]


@pytest.mark.parametrize(
    ("nodes", "dtype", "width", "inner"),
    [
        (2, torch.float32, 256, "compress('sqrt8'), all_to_all_avg()"),
        (3, torch.bfloat16, 256, "compress('sqrt4'), all_to_all_avg()"),
        (3, torch.float32, 257, "compress('sqrt4'), ring_reduce()"),  # a part is not a whole number of blocks
        (2, torch.bfloat16, 257, "compress('sqrt8'), ring_reduce('sum')"),
        (2, torch.float32, 259, "compress(sqrt8(255)), all_to_all_avg()"),
        (2, torch.float16, 256, "all_to_all_avg()"),
        (3, torch.float32, 257, "ring_reduce()"),
    ],
    ids=str,
)
def test_cutting_a_leaf_for_shard_changes_no_bit(nodes, dtype, width, inner):
    trees = draw(2 * nodes, dtype, (2 * nodes, 3, 1025, width))
    trees[1]["large"] = trees[1]["large"].contiguous(memory_format=torch.channels_last)
    pipeline = pc.parse(f"chain(bucketize('1KiB'), shard(), {inner})")
    whole = pc.simulate(pipeline, trees, nodes=2, backend="nccl")
    with mock.patch.object(pieces, "STREAM_PIECE", 1 << 20):
        cut = pc.simulate(pipeline, trees, nodes=2, backend="nccl")
    assert cut.rounds[0] > whole.rounds[0]
    for got, expected in zip(cut.trees, whole.trees, strict=True):
        assert got["large"].stride() == expected["large"].stride()
        assert all(torch.equal(got[path], expected[path]) for path in got)


@pytest.mark.parametrize(
    "text",
    [
        "shard(), compress('topk'), all_to_all_avg()",
        "shard(), compress(int8(stochastic=True)), all_to_all_avg()",
        "error_feedback(), shard(), compress('int8'), all_to_all_avg()",
        "shard(), average()",
    ],
)
def test_a_leaf_stays_whole_where_pieces_would_change_bits(text):
    pipeline, tree = pc.parse(f"chain({text})"), torch.empty(768 * MIB // 4, device="meta")
    assert pc.simulate(pipeline, [tree] * 4, nodes=2, backend="nccl").rounds == [4] * 4
