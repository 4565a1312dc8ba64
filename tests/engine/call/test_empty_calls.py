"""Test the warning about a pipeline that is called before backward, and so never gets a gradient."""

import pytest
import torch

import ptcollect as pc
from tests.support.ranks import on_ranks


@on_ranks(2)
def test_a_pipeline_whose_first_calls_have_no_tensor_warns_once(rank, n):
    pipeline = pc.chain(pc.bucketize(1001), pc.ring_reduce())

    def call_repeatedly(calls):
        for _ in range(calls):
            assert pipeline({"w": None}, missing="zeros") == {"w": None}
            assert pc.average()(float(rank)) == 0.5  # another pipeline, as for the loss

    call_repeatedly(4)
    with pytest.warns(RuntimeWarning, match=r"first 5 calls of chain.*after backward\(\)"):
        call_repeatedly(1)
    call_repeatedly(10)


@on_ranks(2)
def test_one_tensor_on_one_rank_prevents_the_warning(rank, n):
    pipeline = pc.chain(pc.bucketize(1002), pc.ring_reduce())
    for step in range(12):
        pipeline({"w": torch.ones(2) if (rank, step) == (1, 2) else None}, missing="zeros")
        pc.all_gather({"optional": None})
