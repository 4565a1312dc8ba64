"""Tests which transport a process group selects, its file descriptor use, and the fallback of all ranks to gloo."""

import os
import time
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.transports import choice, dialing, sockets
from ptcollect.engine.distributed.transports.gloo import GlooTransport
from ptcollect.foundation.torch_internals import groups
from tests.gpu.devices import DEVICE, emulated_only, run_on_device
from tests.support import ranks
from tests.support.checks import RING, assert_group_averages, new_group
from tests.support.platforms import needs_shared_memory
from tests.support.ranks import on_ranks
from tests.support.resources import count_descriptors, count_shared_bytes, wait_until

pytestmark = needs_shared_memory
ON_DEVICES = "gloo (no shared memory: the tensors are on devices)"


def count_group_descriptors(rank, n):
    start = count_descriptors()
    group = new_group()
    costs = [count_descriptors() - start]
    cpu, both = {"cpu": "gloo"}, {"cpu": "gloo", "cuda": "nccl"}
    for backends, device, shared_memory in ((cpu, "cpu", "1"), (cpu, "cpu", "0"), (both, "cuda", "1")):
        before = count_descriptors()
        with (
            mock.patch.dict(os.environ, {ranks.SHARED_MEMORY: shared_memory}),
            mock.patch.object(groups, "backends", return_value=backends),
            mock.patch.object(Rendezvous, "measure_round_trip", return_value=0.0),
        ):
            engine.connect(group, [torch.device(device)])
        RING(torch.ones(1 << 16), group=group)
        costs.append(count_descriptors() - before)
        group = new_group()
    dist.barrier()
    return costs


def test_a_group_of_sixteen_costs_about_as_many_descriptors_as_torchs():
    try:
        costs = ranks.run(16, count_group_descriptors)
    finally:
        ranks.discard(16)
    assert all(max(ours) <= 1.5 * torchs for torchs, *ours in costs), costs


@on_ranks(2, 3)
def test_gloo_is_connected_for_the_first_native_all_reduce(rank, n):
    with mock.patch.object(groups, "connect_gloo", wraps=groups.connect_gloo) as connect:
        assert_group_averages(n)
        assert connect.call_count == 0
        for _ in range(2):
            totals = pc.all_reduce("sum")([torch.full((i,), float(i)) for i in range(1, 6)])
            assert [total.tolist() for total in totals] == [[n * i] * i for i in range(1, 6)]
        assert connect.call_count == 1


@on_ranks(3, ends={1: 0})
def test_a_rank_that_dies_before_gloo_is_connected_is_noticed(rank, n):
    def die(tree):
        return os._exit(0) if rank == 1 else tree

    with pytest.raises(pc.PeerLostError, match="closed by peer"):
        pc.chain(RING, pc.stateless(die), pc.all_reduce())(torch.ones(3))


@on_ranks(
    2,
    case=(
        ({"cuda": "nccl"}, ([], []), ON_DEVICES),
        ({"cpu": "gloo", "cuda": "nccl"}, (["cuda"], ["cuda"]), ON_DEVICES),
        ({"cpu": "gloo", "cuda": "nccl"}, ([], []), "shared memory"),
        ({"cpu": "gloo", "cuda": "nccl"}, (["cuda"], ["cuda", "cpu"]), "shared memory"),
        ({"cpu": "gloo", "cuda": "gloo"}, (["cuda"], ["cuda"]), "shared memory"),
    ),
)
def test_memory_is_shared_only_if_tensors_pass_through_the_host(rank, n, case):
    backends, devices, expected = case
    with mock.patch.object(groups, "backends", return_value=backends):
        engine.connect(None, map(torch.device, devices[rank]))
    assert_group_averages(n)
    assert engine.describe_transport(None) == expected


def check_first_call_on_device(rank, n):
    before = count_shared_bytes()
    assert RING(torch.full((4,), 2.0 * rank, device=DEVICE)).cpu().eq(1).all()
    assert (engine.describe_transport(None), count_shared_bytes()) == (ON_DEVICES, before)


@emulated_only
def test_a_first_call_with_gpu_tensors_sets_up_no_shared_memory():
    run_on_device(2, check_first_call_on_device)


@contextmanager
def use_network(connections, store_round_trip=0.0):
    with (
        mock.patch.dict(os.environ, PTCOLLECT_SHARED_MEMORY="0", PTCOLLECT_CONNECTIONS=connections),
        mock.patch.object(Rendezvous, "measure_round_trip", return_value=store_round_trip),
    ):
        yield


@on_ranks(
    3,
    step=("resolve_address", "connect_peers", "SocketTransport"),
    error=ranks.in_turn((OSError("refused"), RuntimeError("can't start new thread"), MemoryError())),
)
def test_all_ranks_use_gloo_if_one_cannot_set_up_sockets(rank, n, step, error):
    module = {"resolve_address": choice, "connect_peers": dialing, "SocketTransport": sockets}[step]
    failure = mock.Mock(side_effect=error) if rank == 1 else getattr(module, step)
    with use_network("1"):
        assert_group_averages(n, reference := new_group())
    start = count_descriptors()
    with use_network("2"), mock.patch.object(module, step, failure), mock.patch.object(choice, "logger"):
        assert_group_averages(n)
    assert engine.describe_transport(None).startswith("gloo (")
    assert f"no sockets: rank 1: {str(error) or 'MemoryError'}" in engine.describe_transport(None)
    dist.barrier()
    engine._communicator_of(reference).groups.close()  # which costs as much as gloo alone
    wait_until(lambda: count_descriptors() <= start)
    assert count_descriptors() == start


def read_round_trip():
    return engine._communicator_of(None).endpoint.round_trip


@on_ranks(2)
def test_a_slow_store_is_not_mistaken_for_a_high_latency_link(rank, n):
    with use_network("1", store_round_trip=3600.0):
        assert_group_averages(n)
    assert read_round_trip() < 3600


@on_ranks(3, connections=("1", ""))
def test_all_ranks_on_gloo_use_the_largest_measured_round_trip_time(rank, n, connections):
    with (
        use_network(connections, store_round_trip=0.02 * (rank == 2)),
        mock.patch.object(dialing, "connect_peers", side_effect=OSError("refused")),
        mock.patch.object(choice, "logger"),
        mock.patch.object(choice, "_measure_round_trip", return_value=(0.001, 0.25, 0.125)[rank]),
    ):
        engine.connect(None)
    assert read_round_trip() == 0.25


@on_ranks(2)
def test_the_delay_of_gloos_link_is_measured(rank, n):
    exchange = GlooTransport.exchange
    with (
        use_network("1", store_round_trip=0.02),
        mock.patch.object(GlooTransport, "exchange", lambda *args: time.sleep(0.05) or exchange(*args)),
    ):
        engine.connect(None)
    assert read_round_trip() >= 0.05
