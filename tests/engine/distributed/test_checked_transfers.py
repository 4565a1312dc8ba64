"""Where custom code chooses the sizes, unequal ones raise on every transport, and no process aborts."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.testing import assert_close

import ptcollect as pc
from tests.support.ranks import on_ranks

TRANSPORTS = {
    "shared memory": {},
    "gloo": {"PTCOLLECT_SHARED_MEMORY": "0"},
    "sockets": {"PTCOLLECT_SHARED_MEMORY": "0", "PTCOLLECT_CONNECTIONS": "2"},
}
SIZES = r"sent \d+ bytes where \d+ bytes|size mismatch"  # the sockets may notice it before the header arrives
SHAPES = "other paths, shapes or dtypes|size mismatch"


@pc.reducer
async def ragged(x, comm, *, request="exchange", extra=0):
    """Rank 0 has `extra` elements more than the others; in an exchange, only in what it expects."""
    numel = 4 + extra * (comm.rank == 0)
    if request == "exchange":
        peers = set(range(comm.size)) - {comm.rank}
        await comm.exchange(send=dict.fromkeys(peers, comm.encode(x[:4])), recv=dict.fromkeys(peers, numel))
    else:
        await getattr(comm, request)(x.new_ones(numel * comm.size))
    return await comm.all_reduce(x / comm.size)


@pc.transform(consensus=True)
async def reshaped(tree, reduce, context, *, shape=(2, 3), sums=False):
    """Rank 0 adds a leaf of `shape`, and the others one of (2, 3)."""
    extra = next(iter(tree.values())).new_ones(shape if context.rank == 0 else (2, 3))
    if sums:
        await context.all_reduce(extra)
        return await reduce(tree)
    means = await reduce({**tree, "extra": extra})
    return {path: means[path] for path in tree}


MISTAKES = [
    *[
        (ragged(request, extra=extra), SIZES)
        for request in ("exchange", "all_gather", "all_reduce")
        for extra in (-1, 4)
    ],
    (ragged("reduce_scatter", extra=1), SIZES),
    (ragged("all_to_all", extra=-4), f"{SIZES}|deadlock"),
    (pc.chain(reshaped((2, 2)), pc.bucketize(), pc.ring_reduce()), SHAPES),
    (pc.chain(reshaped((3, 2)), pc.average()), SHAPES),
    (pc.chain(reshaped((2, 4)), pc.all_reduce()), SHAPES),
    (pc.chain(reshaped((1,), sums=True), pc.average()), SHAPES),
]
RIGHT = [ragged(), ragged("all_to_all"), pc.chain(reshaped(), pc.all_reduce()), pc.chain(reshaped(sums=True), ragged())]


@pytest.mark.parametrize(("pipeline", "message"), MISTAKES, ids=[repr(each) for each, _ in MISTAKES])
def test_unequal_sizes_raise_in_simulation(pipeline, message):
    with pytest.raises(pc.PipelineError, match=message):
        pc.simulate(pipeline, [torch.arange(8.0) + rank for rank in range(3)])


@on_ranks(2, transport=tuple(TRANSPORTS))
def test_unequal_sizes_raise_on_all_ranks_and_equal_ones_give_the_mean(rank, n, transport):
    x = torch.arange(8.0) + rank
    with mock.patch.dict(os.environ, TRANSPORTS[transport]):
        group = dist.new_group()
        for pipeline, message in MISTAKES:
            with pytest.raises(pc.PtcollectError, match=message):
                pipeline(x, group=group)
            dist.barrier()
        for pipeline in RIGHT:
            with pc.traffic() as sent:
                assert_close(pipeline(x, group=group), torch.arange(8.0) + (n - 1) / 2)
            run = pc.simulate(pipeline, [x] * n)
            assert (sent.bytes, sent.rounds) == (run.bytes[rank], run.rounds[rank])


@on_ranks(4)
def test_a_rank_whose_neighbors_agree_raises_too(rank, n):
    with pytest.raises(pc.PtcollectError, match=SIZES):
        ragged("all_reduce", extra=1000)(torch.ones(8))
