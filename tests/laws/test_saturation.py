"""Test that a codec's error does not turn the largest float16 values into Inf (law 12)."""

import pytest
import torch
from torch.testing import assert_close

import ptcollect as pc
from ptcollect.reducers.between_shards import ReduceScatter
from tests.support.codec_table import CODECS

LARGEST = 65504.0
MEAN, SQRT4 = pc.all_to_all_avg(), pc.compress("sqrt4")


def draw_rows():
    rows = torch.rand(4, 256, generator=torch.Generator().manual_seed(0)) * LARGEST
    rows[:, ::4], rows[:, 2::4] = LARGEST, -LARGEST
    return rows.half()


@pytest.mark.parametrize("codec", CODECS, ids=repr)
def test_a_float16_mean_is_the_clamped_float32_mean(codec):
    pipeline, rows = pc.chain(pc.compress(codec), MEAN), draw_rows()
    expected = pc.simulate(pipeline, list(rows.float())).trees[0].clamp(-LARGEST, LARGEST).half()
    assert torch.equal(pc.simulate(pipeline, list(rows)).trees[0], expected)
    assert_close(pc.vmap(pipeline.update)(rows, pipeline.init(rows[0]))[0][0], expected)


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
@pytest.mark.parametrize(
    "stages",
    [
        (SQRT4, pc.average()),
        (SQRT4, pc.ring_reduce()),
        (SQRT4, ReduceScatter()),
        (pc.shard(), SQRT4, MEAN),
        (pc.error_feedback(), pc.shard(), SQRT4, MEAN),
    ],
    ids=repr,
)
def test_finite_values_saturate_and_inf_propagates(stages, backend):
    pipeline, rows = pc.chain(*stages), draw_rows()
    result = pc.simulate(pipeline, list(rows), nodes=2, backend=backend).trees[0]
    assert_close(result[:64:2], rows[0, :64:2], rtol=0.3, atol=0)
    rows[3, 0] = torch.inf
    assert not pc.simulate(pipeline, list(rows), nodes=2, backend=backend, loss_scale=1.0).trees[0][0].isfinite()


@pytest.mark.parametrize("front", [(SQRT4,), (SQRT4, pc.shard()), (pc.shard(), SQRT4)], ids=repr)
def test_a_sum_that_exceeds_float16_still_overflows(front):
    assert pc.simulate(pc.chain(*front, pc.ring_reduce("sum")), list(draw_rows()), nodes=2).trees[0][0].isinf()


async def add_all(x, comm):
    peers, own = [rank for rank in range(comm.size) if rank != comm.rank], comm.encode(x)
    packets = await comm.exchange(send=dict.fromkeys(peers, own), recv=dict.fromkeys(peers, x.numel()))
    return sum(map(comm.decode, [own, *packets.values()]))


def test_a_custom_sum_that_exceeds_float16_overflows():
    pipeline = pc.chain(pc.compress("int8"), pc.reducer(add_all, averages=False)())
    rows = [torch.full((256,), value, dtype=torch.float16) for value in (40000.0, 41000.0)]
    assert pc.simulate(pipeline, rows).trees[0].isinf().all()


@pytest.mark.parametrize("averages", [True, "unweighted"])
def test_a_custom_mean_saturates(averages):
    @pc.reducer(averages=averages)
    async def high_mean(x, comm):
        return await add_all(x, comm) / comm.size * 1.01  # as by a codec's error

    assert pc.simulate(pc.chain(pc.compress("int8"), high_mean()), list(draw_rows())).trees[0][0] == LARGEST
