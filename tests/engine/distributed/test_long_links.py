"""Tests when high-latency links get several TCP connections per peer, and that the results stay the same."""

import os
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.commands import bench_tables
from ptcollect.engine.distributed.connections import VARIABLE, start_dial
from ptcollect.engine.distributed.engine import describe_transport
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.transports import choice, dialing
from ptcollect.measure.connections import measure_connections
from tests.support.platforms import needs_gloo_tcp, needs_hash_store
from tests.support.ranks import on_ranks


@contextmanager
def pretend_distance(*, store=0.08, peers=0.08, setting=""):
    """Mock the measured round-trip times so that local ranks appear distant; the connections are real."""
    with (
        mock.patch.dict(os.environ, {"PTCOLLECT_SHARED_MEMORY": "0", VARIABLE: setting}),
        mock.patch.object(Rendezvous, "measure_round_trip", return_value=store),
        mock.patch.object(dialing, "measure_round_trip", return_value=peers),
        mock.patch.object(dialing, "start_dial", side_effect=start_dial) as dials,
    ):
        yield dials


def draw_trees(n):
    generator = torch.Generator().manual_seed(0)
    return [[torch.randn(size, generator=generator) for size in (1, 0, 1000, 700_001)] for _ in range(n)]


def check_the_mean(rank, n, group=None):
    assert pc.ring_reduce()(torch.tensor(2.0 * rank), group=group).item() == n - 1


@needs_gloo_tcp
@on_ranks(3)
def test_high_latency_peers_get_sixteen_connections_and_bitwise_identical_results(rank, n):
    trees = draw_trees(n)
    with pretend_distance():
        for reducer in (pc.ring_reduce(), pc.all_to_all_avg(), pc.all_gather_avg(), pc.gossip_avg("ring")):
            for pipeline in (reducer, pc.chain(pc.bucketize(), pc.compress("int8"), reducer)):
                expected = pc.simulate(pipeline, trees).trees[rank]
                torch.testing.assert_close(pipeline(trees[rank]), expected, rtol=0, atol=0)
        total = pc.all_reduce("sum")(trees[rank][-1])
    dist.all_reduce(trees[rank][-1])
    assert torch.equal(total, trees[rank][-1])
    assert describe_transport(None) == "sockets (up to 16 per peer)"


@needs_gloo_tcp
@on_ranks(
    2,
    case=(
        ({"store": 1e-4}, "gloo", 0),  # a cluster opens no connection
        ({"peers": 1e-4}, "gloo", 1),  # only the store is distant or busy
        ({"setting": "1"}, "gloo", 0),
        ({"store": 1e-4, "peers": 1e-4, "setting": "3"}, "sockets (up to 3 per peer)", 3),
    ),
)
def test_latency_or_the_connections_variable_selects_the_transport(rank, n, case):
    options, transport, connections = case
    with pretend_distance(**options) as dials:
        check_the_mean(rank, n)
    assert describe_transport(None).startswith(transport)
    assert dials.call_count == rank * connections


@on_ranks(2)
def test_the_lower_connection_count_applies_if_ranks_configure_different_ones(rank, n):
    with pretend_distance(setting=("5", "2")[rank]):
        check_the_mean(rank, n)
    assert describe_transport(None) == "sockets (up to 2 per peer)"


@on_ranks(2)
def test_a_process_has_a_bounded_number_of_connections(rank, n):
    groups = [dist.new_group() for _ in range(3)]
    with pretend_distance(), mock.patch.multiple(dialing, MAX_PER_PROCESS=16, _streams=set()):
        for group in groups:
            check_the_mean(rank, n, group)
    assert [describe_transport(group) for group in groups] == [f"sockets (up to {i} per peer)" for i in (8, 4, 2)]


@on_ranks(2)
def test_gloo_with_tls_is_not_bypassed(rank, n):
    peers = pc.Peers("ab", "ab"[rank], f"127.0.0.1:{os.environ['MASTER_PORT']}/tls")
    # gloo has read the variable already, so it needs no certificates here.
    with pretend_distance(), mock.patch.dict(os.environ, GLOO_DEVICE_TRANSPORT="TCP_TLS"):
        for group in (None, peers):
            check_the_mean(rank, n, group)
            assert describe_transport(group).startswith("gloo")


@on_ranks(3, obstacle=("dial", "address"))
def test_ranks_that_cannot_connect_use_gloo_and_warn(rank, n, obstacle):
    with pretend_distance() as dials, mock.patch.object(choice, "logger") as logger:
        if obstacle == "dial" and rank == 2:
            dials.side_effect = ConnectionRefusedError("refused")
        address = "" if obstacle == "address" and rank == 2 else "127.0.0.1"
        with mock.patch.multiple(choice, _DIAL_SECONDS=1.0, resolve_address=lambda _: address):
            check_the_mean(rank, n)
    assert describe_transport(None).startswith("gloo")
    logger.warning.assert_called_once()
    assert ("cannot connect" if obstacle == "dial" else "rank 2 cannot listen") in str(logger.warning.call_args)


@on_ranks(2)
def test_an_invalid_connections_variable_raises_on_every_rank(rank, n):
    with (
        pretend_distance(setting="many" * rank),
        pytest.raises((ValueError, pc.PeerLostError), match=f"{VARIABLE}: expected a number.*'many'"),
    ):
        check_the_mean(rank, n)


@pc.reducer
async def fail_on_rank_one(x, comm):
    right, left = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    for hop in range(4):
        if comm.rank == 1 and hop == 1:
            raise ArithmeticError("on purpose")
        await comm.exchange(send={right: comm.encode(x)}, recv={left: x.numel()})
    return x


@on_ranks(3)
def test_a_failure_reaches_all_ranks_and_the_next_call_connects_again(rank, n):
    with pretend_distance():
        with pytest.raises(ArithmeticError if rank == 1 else pc.PeerLostError, match="on purpose"):
            fail_on_rank_one()(torch.ones(500_000))
        check_the_mean(rank, n)
    assert describe_transport(None) == "sockets (up to 16 per peer)"


@on_ranks(3)
def test_bench_measures_both_directions_of_every_striped_link(rank, n):
    with pretend_distance(setting="2"), mock.patch("ptcollect.measure.connections._LARGEST", 4 << 20):
        name, rates = measure_connections(lambda turns, _: turns)
    assert [[rate is not None and rate > 0 for rate in row] for row in rates] == (~torch.eye(n).bool()).tolist()
    single, latency = [[1.5e6] * n] * n, [[0.08] * n] * n
    measured = {"bandwidth": rates, "one_connection": single, "latency": latency, "message_overhead": 0}
    columns = {
        column.header: list(column.cells)
        for column in bench_tables._tabulate_link({**measured, "transport": name}).columns
    }
    assert columns["one connection"][0] == "1.5 MB/s"
    assert float(columns["sockets (up to 2 per peer)"][0].split()[0]) == pytest.approx(rates[0][1] / 1e6, abs=0.5)


class MinimalStore(dist.Store):
    """A `dist.Store` that implements only `set`, `get` and `check`, and lacks `append` and `compare_set`."""

    def __init__(self):
        super().__init__()
        self.entries = {}

    def set(self, key, value):
        self.entries[key] = value

    def get(self, key):
        return self.entries[key]

    def check(self, keys):
        return all(key in self.entries for key in keys)


@pytest.mark.parametrize("kind", [pytest.param("HashStore", marks=needs_hash_store), "MinimalStore"])
def test_rendezvous_works_with_a_hash_store_and_a_minimal_custom_store(kind):
    store = dist.HashStore() if kind == "HashStore" else MinimalStore()
    first, second = (Rendezvous(dist.PrefixStore("group", store), rank, "ab", 0.0, lambda: False) for rank in (0, 1))
    with pytest.raises(RuntimeError, match="a did not join the rendezvous"):
        second.gather("topic", "two")
    assert first.gather("topic", [1]) == [[1], "two"]
