"""Test that the fixes suggested by the error messages of direct pipeline calls work."""

from collections import Counter

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.ranks import on_ranks

SUM = pc.all_reduce("sum")


@on_ranks(2)
def test_error_for_strings_suggests_all_gather_object(rank, n):
    text, gathered = f"caption {rank}", [None] * n
    for tree in (text, {"captions": [text]}):
        with pytest.raises(TypeError, match=r"gather it with torch\.distributed\.all_gather_object"):
            pc.all_gather(tree)
    dist.all_gather_object(gathered, text)
    assert gathered == ["caption 0", "caption 1"]


@on_ranks(2)
def test_error_for_a_counter_suggests_converting_to_dict(rank, n):
    counts = Counter(["aab", "babbb"][rank])
    with pytest.raises(TypeError, match=r"Counter; pass dict\(x\) if all ranks have the same keys"):
        SUM(counts)
    assert SUM(dict(counts)) == {"a": 3, "b": 5}


@on_ranks(2)
def test_error_for_a_sum_of_bools_suggests_working_alternatives(rank, n):
    leaf = torch.tensor([True, rank == 1, False])
    with pytest.raises(pc.PipelineError, match=r'hold a sum.*leaf.long\(\).*leaf.float\(\).*all_reduce\("max"\)'):
        SUM(leaf)
    assert SUM(leaf.long()).tolist() == [2, 1, 0]
    assert pc.average()(leaf.float()).tolist() == [1, 0.5, 0]
    assert pc.all_reduce("max")(leaf).tolist() == [True, True, False]


@pytest.mark.parametrize("extreme", [max, min])
def test_error_for_shard_around_max_or_min_suggests_a_working_pipeline(extreme):
    values, op = [3, 9, 1, 4], extreme.__name__
    with pytest.raises(pc.PipelineError, match=r"leave shard\(\) out"):
        pc.chain(pc.shard(), pc.all_reduce(op))
    assert pc.simulate(pc.all_reduce(op), values, nodes=2).trees == [extreme(values)] * 4
    with pytest.raises(pc.PipelineError, match="; write ") as caught:
        pc.chain(pc.shard("local"), pc.all_reduce(op, axis="node"))
    advised = pc.parse(str(caught.value).partition("; write ")[2])
    assert pc.simulate(advised, values, axes={"node": 2, "local": 2}).trees == [extreme(values)] * 4
