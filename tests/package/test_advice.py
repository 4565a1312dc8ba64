"""Each test provokes an error of a direct call, and then follows its advice."""

from collections import Counter

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.ranks import on_ranks

SUM = pc.all_reduce("sum")


@on_ranks(2)
def test_strings(rank, n):
    text, gathered = f"caption {rank}", [None] * n
    for tree in (text, {"captions": [text]}):
        with pytest.raises(TypeError, match=r"gather it with torch\.distributed\.all_gather_object"):
            pc.all_gather(tree)
    dist.all_gather_object(gathered, text)
    assert gathered == ["caption 0", "caption 1"]


@on_ranks(2)
def test_a_counter(rank, n):
    counts = Counter(["aab", "babbb"][rank])
    with pytest.raises(TypeError, match=r"Counter; pass dict\(x\) if all ranks have the same keys"):
        SUM(counts)
    assert SUM(dict(counts)) == {"a": 3, "b": 5}


@on_ranks(2)
def test_a_sum_of_bools(rank, n):
    leaf = torch.tensor([True, rank == 1, False])
    with pytest.raises(pc.PipelineError, match=r'hold a sum.*leaf.long\(\).*leaf.float\(\).*all_reduce\("max"\)'):
        SUM(leaf)
    assert SUM(leaf.long()).tolist() == [2, 1, 0]
    assert pc.average()(leaf.float()).tolist() == [1, 0.5, 0]
    assert pc.all_reduce("max")(leaf).tolist() == [True, True, False]


@pytest.mark.parametrize("extreme", [max, min])
def test_shard_around_an_extreme(extreme):
    values, op = [3, 9, 1, 4], extreme.__name__
    with pytest.raises(pc.PipelineError, match=r"leave shard\(\) out"):
        pc.chain(pc.shard(), pc.all_reduce(op))
    assert pc.simulate(pc.all_reduce(op), values, nodes=2).trees == [extreme(values)] * 4
    with pytest.raises(pc.PipelineError, match="; write ") as caught:
        pc.chain(pc.shard("local"), pc.all_reduce(op, axis="node"))
    advised = pc.parse(str(caught.value).partition("; write ")[2])
    assert pc.simulate(advised, values, axes={"node": 2, "local": 2}).trees == [extreme(values)] * 4
