"""What `broadcast` sends between nodes, and what the reducers that only copy send for integers."""

import pytest
import torch

import ptcollect as pc
from tests.support.nodes import connect_nodes
from tests.support.ranks import on_ranks

INTEGERS = (torch.uint8, torch.int8, torch.int16, torch.uint16, torch.int32, torch.uint32, torch.int64)


def draw_integers(rank, dtype, numel):
    generator = torch.Generator().manual_seed(rank)
    limit = 2 if dtype == torch.bool else 256
    return torch.randint(limit, (numel * dtype.itemsize,), dtype=torch.uint8, generator=generator).view(dtype)


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize("labels", ["aabb", "abab", "abbb", "aabbcc", "abbbcdd"])
def test_every_rank_gets_the_leaves_of_any_root(labels, backend):
    nodes = [ord(label) for label in labels]
    trees = [
        {"one": draw_integers(rank, torch.uint8, 1), "odd": torch.arange(301.0) * (rank + 1), "none": torch.empty(0)}
        for rank in range(len(nodes))
    ]
    for root in range(len(nodes)):
        for tree in pc.simulate(pc.broadcast(root), trees, nodes=nodes, backend=backend).trees:
            torch.testing.assert_close(tree, trees[root], rtol=0, atol=0)
    for codec in ("bf16", "sqrt8", "topk"):
        pipeline = pc.chain(pc.compress(codec), pc.broadcast(1))
        on_nodes = pc.simulate(pipeline, trees, nodes=nodes, backend=backend).trees
        torch.testing.assert_close(on_nodes, pc.simulate(pipeline, trees, backend=backend).trees, rtol=0, atol=0)


@on_ranks(5, labels=["aabbb", "aabbc", "abcad"])
def test_each_other_node_receives_one_copy_and_no_node_sends_more(rank, n, labels):
    group, size = connect_nodes(labels), 6 << 20
    before = pc.metrics(totals=True)["bytes_between_nodes"]
    result = pc.broadcast(1)(draw_integers(rank, torch.uint8, size), group=group)
    copies = torch.zeros(len(set(labels)))
    copies["abcd".index(labels[rank])] = (pc.metrics(totals=True)["bytes_between_nodes"] - before) / size
    torch.distributed.all_reduce(copies)
    assert torch.equal(result, draw_integers(1, torch.uint8, size))
    assert copies.sum() == pytest.approx(len(copies) - 1, abs=0.001)
    assert copies.max() == pytest.approx(1, abs=0.001)


@pytest.mark.parametrize("dtype", [*INTEGERS, torch.bool], ids=str)
@pytest.mark.parametrize("wire", [pc.chain(), pc.chain(pc.bucketize(), pc.compress("sqrt8"))], ids=["plain", "sqrt8"])
def test_broadcast_sends_integers_in_their_own_dtype(wire, dtype):
    trees = [[draw_integers(rank, dtype, 12).view(3, 4).T, draw_integers(rank, dtype, 5)] for rank in range(2)]
    run = pc.simulate(pc.chain(wire, pc.broadcast(1)), trees)
    assert [[leaf.tolist() for leaf in tree] for tree in run.trees] == [[leaf.tolist() for leaf in trees[1]]] * 2
    assert run.bytes == [0, 17 * dtype.itemsize]


@pytest.mark.parametrize("dtype", INTEGERS, ids=str)
@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_gather_shards_sends_integers_in_their_own_dtype(dtype, backend):
    leaves = [draw_integers(rank, dtype, 7 * 16).view(7, 16) for rank in range(4)]
    pipeline = pc.chain(pc.bucketize(), pc.gather_shards())
    run = pc.simulate(pipeline, [[leaf, leaf] for leaf in leaves], nodes=2, backend=backend)
    expected = [leaves[row // 2][row].tolist() for row in range(7)]
    assert [leaf.tolist() for tree in run.trees for leaf in tree] == [expected] * 8
    assert run.bytes == [3 * 2 * 32 * dtype.itemsize] * 4


def test_a_custom_reducer_that_copies_still_gets_int64():
    @pc.reducer(copies=True, averages=False)
    async def fill_with_itemsize(x, comm):
        return x.fill_(x.itemsize)

    assert pc.simulate(fill_with_itemsize(), [torch.zeros(1, dtype=torch.uint8)] * 2).trees[0] == 8
