"""Tests that in a large NCCL job, the private gloo group connects a pair of ranks only at their first message."""

import contextlib
import time
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed.transports import choice, gloo
from ptcollect.foundation.torch_internals import groups
from tests.support.platforms import IS_LINUX, needs_torch
from tests.support.ranks import on_ranks

pytestmark = pytest.mark.skipif(not IS_LINUX, reason="only gloo's TCP transport connects lazily")


@contextlib.contextmanager
def large_nccl_job():
    with (
        mock.patch.object(gloo, "_MAX_DUPLEX_RANKS", 2),
        mock.patch.object(choice, "_MAX_EAGER_RANKS", 2),
        mock.patch.object(choice, "MAX_SOCKET_RANKS", 2),
        mock.patch.object(groups, "backends", return_value={"cpu": "gloo", "cuda": "nccl"}),
        mock.patch.dict("os.environ", PTCOLLECT_SHARED_MEMORY="0"),
    ):
        yield dist.new_group()


def list_connected(group, n):
    (private,) = engine._communicator_of(group).groups.private.values()
    return set(range(n)) - private.host._unconnected


@needs_torch("2.8", "lazy connections of gloo")
@on_ranks(6)
def test_ranks_connect_only_to_peers_that_they_exchange_messages_with(rank, n):
    with large_nccl_job() as group:
        model = torch.nn.Linear(1, 1)
        torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
        pc.attach("dense", model, group=group, replicas="check").remove()
        assert list_connected(group, n) == set(range(n)) - {rank, (rank + 3) % n}
        x = torch.full((50,), 6.0 * rank)
        for reducer in (pc.all_reduce(), pc.all_to_all_avg()):
            assert reducer(x, group=group).eq(15).all()
        assert list_connected(group, n) == set(range(n)) - {rank}


@on_ranks(6, failing=(0, 3))
def test_a_peers_exception_propagates_to_a_rank_that_is_waiting_to_connect(rank, n, failing):
    @pc.reducer(same_peers=True)
    async def swap_with_opposite(x, comm):
        if comm.rank == failing:
            time.sleep(0.3)
            raise ValueError("no luck")
        peer = (comm.rank + 3) % comm.size
        await comm.exchange(send={peer: comm.encode(x)}, recv={peer: x.numel()})
        return await pc.ring_reduce.function(x, comm)

    with large_nccl_job() as group:
        with pytest.raises((ValueError, pc.PeerLostError), match="no luck"):
            swap_with_opposite()(torch.ones(6), group=group)
        assert pc.all_to_all_avg()(torch.full((6,), 2.0 * rank), group=group).eq(5).all()
