"""On NCCL, which compares neither sizes nor tags, the headers of custom code's messages show a mismatch."""

import pytest
import torch

import ptcollect as pc
from tests.engine.distributed.test_checked_transfers import RIGHT, SHAPES, reshaped
from tests.gpu.devices import DEVICE, allow_aborts, run_on_device


@pc.reducer
async def pair_avg(x, comm, *, late_leaf=""):
    if comm.rank == 0 and comm.about.leaf == late_leaf:
        await comm.exchange(send={}, recv={})
    peer = 1 - comm.rank
    packets = await comm.exchange(send={peer: comm.encode(x)}, recv={peer: len(x)})
    return (x + comm.decode(packets[peer])) / 2


def draw(rank):
    return {"a": torch.full((8,), 2.0 * rank, device=DEVICE), "b": torch.full((8,), 4.0 * rank, device=DEVICE)}


def check_order(rank, n):
    for pipeline in (pair_avg(), *RIGHT):
        assert [leaf.cpu().tolist() for leaf in pipeline(draw(rank)).values()] == [[1.0] * 8, [2.0] * 8]
    allow_aborts()
    with pytest.raises(pc.PtcollectError, match="NCCL would mix them up"):
        pair_avg("a")(draw(rank))


def check_shapes(rank, n):
    allow_aborts()
    with pytest.raises(pc.PtcollectError, match=SHAPES):
        pc.chain(reshaped((3, 2)), pc.average())(draw(rank))


@pytest.mark.parametrize("check", [check_order, check_shapes])
def test_a_mismatch_raises_on_all_ranks(check):
    run_on_device(2, check, may_abort=[0, 1])
