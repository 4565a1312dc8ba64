"""Tests ptcollect's private process group: inherited timeouts, address selection, bare gloo backends and threads."""

import socket
import threading
import types
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import ptcollect as pc
from ptcollect.engine.distributed import addresses, engine, transfers
from ptcollect.engine.distributed import addresses as interfaces
from ptcollect.engine.distributed.routes import HostRoute
from ptcollect.foundation.torch_internals.groups import get_store, set_group_timeout
from tests.support.checks import RING
from tests.support.platforms import needs_hash_store, needs_posix
from tests.support.ranks import on_ranks


@on_ranks(2)
def test_a_timeout_that_was_changed_after_the_first_call_is_followed(rank, n):
    group = dist.new_group(timeout=timedelta(hours=1))
    RING(torch.ones(2), group=group)
    set_group_timeout(group, timedelta(seconds=0.2))
    if rank == 0:
        with pytest.raises(pc.PeerLostError, match=r"200ms|0\.2 s"):
            RING(torch.ones(2), group=group)
    dist.barrier()


@on_ranks(2, 3)
def test_a_bare_gloo_backend_works_as_a_group_and_is_not_closed(rank, n):
    group = dist.ProcessGroupGloo(dist.PrefixStore("bare", get_store(dist.group.WORLD)), rank, n)
    torch.manual_seed(0)
    model = nn.Linear(1, 1)
    for pipeline in (RING, pc.all_reduce()):
        model.zero_grad()
        model(torch.tensor([6.0 * rank])).backward()
        pc.sync_grads(pipeline, model, group=group)
        assert model.weight.grad.item() == 3 * (n - 1)
    engine._communicator_of(group).end("the test is over")
    group.allreduce([count := torch.ones(1)]).wait()
    assert count.item() == n


@on_ranks(2)
def test_only_network_errors_become_peer_lost_errors(rank, n):
    RING(torch.ones(2))
    dist.barrier()
    with (
        mock.patch.object(transfers, "allocate", side_effect=RuntimeError("not enough memory")),
        pytest.raises(RuntimeError, match=r"^not enough memory$"),
    ):
        RING(torch.ones(2))


@on_ranks(2)
def test_steps_start_at_most_one_waiter_thread(rank, n):
    ddp = nn.parallel.DistributedDataParallel(nn.Sequential(*(nn.Linear(99, 99) for _ in range(8))), bucket_cap_mb=0.01)
    ddp.register_comm_hook(None, pc.as_ddp_hook(RING, ddp))
    ddp(torch.ones(500, 99)).sum().backward()
    with mock.patch.object(threading.Thread, "start", autospec=True, side_effect=threading.Thread.start) as start:
        for _ in range(5):
            ddp(torch.ones(500, 99)).sum().backward()
    assert start.call_count <= 1


@pytest.mark.parametrize(
    ("pattern", "family", "interface"),
    [
        ("", "", None),
        ("eth", "", "eth10"),
        ("=eth1", "", "eth1"),
        ("^docker", "", "eth10"),
        ("^=docker0,eth10", "", "eth1"),
        ("ib", "", None),
        ("eno,eth1", "", "eth10"),
        ("eno,eth1", "AF_INET6", "eno1"),
        ("eno", "AF_INET", None),
    ],
)
def test_nccl_socket_ifname_is_read_as_nccl_reads_it(pattern, family, interface, monkeypatch):
    names = "lo", "docker0", "eth0", "eth10", "eth1"
    found = [interfaces.Address(name, socket.AF_INET, "", is_running=name != "eth0") for name in names]
    found.append(interfaces.Address("eno1", socket.AF_INET6, "fe80::1", is_running=True))
    monkeypatch.setattr(interfaces, "list_addresses", lambda: found)
    monkeypatch.setenv("NCCL_SOCKET_FAMILY", family)
    assert interfaces.match_interface(pattern) == interface


@needs_posix
def test_the_addresses_of_this_host_include_a_running_loopback():
    (loopback,) = [each for each in interfaces.list_addresses() if each.text == "127.0.0.1"]
    assert loopback.is_running
    assert socket.if_nametoindex(loopback.interface) == 1
    assert interfaces.find_address(loopback.interface) == "127.0.0.1"


@pytest.mark.parametrize(
    ("resolved", "expected"), [([], "127.0.0.1"), (["192.0.2.1"], "127.0.0.1"), (["192.0.2.1", "127.1"], "127.1")]
)
def test_a_host_name_resolves_to_its_first_address_that_can_be_bound(resolved, expected, monkeypatch):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in resolved]
    monkeypatch.setattr(socket, "getaddrinfo", mock.Mock(side_effect=[found or socket.gaierror()]))
    assert addresses.resolve_address({}) == expected


@pytest.mark.parametrize(
    "look_up",
    [lambda: addresses.find_route("master").source, lambda: addresses.resolve_address({"hostname": "master"})],
    ids=["route", "own address"],
)
def test_a_name_is_looked_up_again_after_a_temporary_failure(look_up, monkeypatch):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", 80))]
    monkeypatch.setattr(socket, "getaddrinfo", mock.Mock(side_effect=[socket.gaierror(socket.EAI_AGAIN, ""), found]))
    assert look_up() == "127.0.0.1"
    assert socket.getaddrinfo.call_count == 2


@pytest.mark.parametrize(("code", "calls"), [(socket.EAI_NONAME, 1), (socket.EAI_AGAIN, 4)], ids=["unknown", "again"])
def test_a_lookup_that_keeps_failing_raises(code, calls, monkeypatch):
    monkeypatch.setattr("time.sleep", lambda _: None)
    monkeypatch.setattr(socket, "getaddrinfo", mock.Mock(side_effect=socket.gaierror(code, "no answer")))
    with pytest.raises(OSError, match="no answer"):
        addresses.find_route("master")
    assert socket.getaddrinfo.call_count == calls


@needs_hash_store
def test_the_rank_hosting_the_store_uses_the_local_address_that_routes_to_a_peer(monkeypatch):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    store, routes = dist.HashStore(), [{"master": "127.0.1.1", "192.0.2.2": "192.0.2.1"}, {"master": "192.0.2.2"}]
    for rank in (1, 0):
        found = {host: HostRoute(source, host, source.startswith("127.")) for host, source in routes[rank].items()}
        monkeypatch.setattr(addresses, "find_route", lambda host, port=None, found=found: found[host])
        members = types.SimpleNamespace(
            backends={"cuda": "nccl"}, store=types.SimpleNamespace(host="master"), rank=rank, size=2
        )
        assert addresses.choose_address(members, store) == {"hostname": f"192.0.2.{rank + 1}"}
