"""Tests pipeline calls over `pc.Peers`, a set of named processes that needs no torch.distributed process group."""

from __future__ import annotations

import os
import socket
import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.ranks import run


def make_peers(rank: int, names: str, prefix: str, **options: float) -> pc.Peers:
    """Return the `Peers` group of the processes in `names`, where ranks 0, 1, 2 and 3 are named a, b, c and d."""
    return pc.Peers(tuple(names), "abcd"[rank], f"127.0.0.1:{os.environ['MASTER_PORT']}/{prefix}", **options)


def average_with_changing_members(rank: int, n: int) -> list[float]:
    """Return the means of three calls: among all three ranks, among two of them, and among all again."""
    assert not dist.is_initialized()
    mean, means = pc.chain(pc.bucketize(), pc.ring_reduce()), []
    for names, prefix in (("abc", "1"), ("ac", "2"), ("abc", "3")):
        if "abcd"[rank] in names:
            means.append(float(mean({"w": torch.tensor([10.0**rank])}, group=make_peers(rank, names, prefix))["w"]))
    return means


def test_each_call_can_average_over_a_different_set_of_peers():
    mean_of_all, mean_of_two = 111 / 3, 101 / 2
    assert run(3, average_with_changing_members, group=False) == [
        pytest.approx([mean_of_all, mean_of_two, mean_of_all]),
        pytest.approx([mean_of_all, mean_of_all]),
        pytest.approx([mean_of_all, mean_of_two, mean_of_all]),
    ]


class Reconfigured(dist.ProcessGroup):
    """A process group wrapper that, like torchft's, replaces its inner group after each membership change."""

    def __init__(self) -> None:
        super().__init__(0, 1)

    def configure(self, prefix: str, rank: int, n: int) -> None:
        store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False)
        self.parent = dist.ProcessGroup(dist.PrefixStore(prefix, store), rank, n)
        gloo = dist.ProcessGroupGloo(dist.PrefixStore(f"gloo {prefix}", store), rank, n, timedelta(seconds=60))
        self.parent._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
        self.parent._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, gloo)


def average_over_unregistered_group(rank: int, n: int) -> list[float]:
    group, means = Reconfigured(), []
    for members in ((0, 1, 2), (0, 1)):
        if rank in members:
            group.configure(str(members), rank, len(members))
            means.append(float(pc.ring_reduce()(torch.tensor(10.0**rank), group=group)))
    return means


def test_a_reconfigurable_group_unregistered_with_torch_distributed_works():
    both = [pytest.approx(37.0), pytest.approx(5.5)]
    assert run(3, average_over_unregistered_group, group=False) == [both, both, both[:1]]


def average_while_a_peer_dies(rank: int, n: int) -> str:
    peers = make_peers(rank, "abc", "lost", timeout=60.0, connect=60.0)
    pc.ring_reduce()(torch.ones(2), group=peers)
    if rank == 2:
        os._exit(3)
    try:
        for _ in range(2):
            pc.ring_reduce()(torch.ones(2), group=peers)
    except pc.PeerLostError as error:
        rest = make_peers(rank, "ab", "rest")
        assert pc.ring_reduce()(torch.tensor([float(rank)]), group=rest).tolist() == [0.5]
        return str(error)
    return "nothing"


def test_survivors_of_a_lost_peer_continue_in_a_new_group():
    for message in run(3, average_while_a_peer_dies, group=False, ends={2: 3})[:2]:
        assert "rank" in message
        assert "(c)" in message or "(a)" in message or "(b)" in message


def announce_connecting(store):
    while not any(thread.name == "ptcollect connect" for thread in threading.enumerate()):
        time.sleep(0.01)
    store.set("b is connecting", "")


def wait_for_absent_peer(rank: int, n: int) -> str:
    # A rank that arrives after its peer has given up starts a new attempt, so rank 0 waits for rank 1.
    store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False)
    if rank == 0:
        store.wait(["b is connecting"])
    else:
        threading.Thread(target=announce_connecting, args=(store,), daemon=True).start()
    peers = make_peers(rank, "abc", "alone", timeout=60.0, connect=0.5 if rank == 0 else 60.0)
    with pytest.raises(pc.PeerLostError, match="could not connect to all 3 ranks") as caught:
        pc.ring_reduce()(torch.ones(2), group=peers)
    return str(caught.value)


def test_a_connect_timeout_on_one_peer_propagates_to_the_waiting_peers():
    message = run(2, wait_for_absent_peer, group=False)[1]
    assert "rank 0 (a) has given up" in message


@pytest.mark.parametrize("toward", ["127.0.0.1", "192.0.2.1"])
def test_peers_listen_on_the_interface_that_routes_to_the_store(toward, monkeypatch):
    # Gloo took the address of the host's name, which is 127.0.1.1 on Debian.
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as way:
        if way.connect_ex((toward, 9)):
            pytest.skip("this machine has no network")
        address = way.getsockname()[0]
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    place = f"{address}:{store.port}/where"
    both = [pc.ring_reduce().start(torch.ones(1), group=pc.Peers("ab", me, place)) for me in "ab"]
    assert [each.wait()[0].tolist() for each in both] == [[1.0], [1.0]]
    assert store.get("where/ptcollect///2/1/contacts").decode().count(f'"{address}"') == 2


@pytest.mark.parametrize(
    ("names", "me", "store", "message"),
    [
        (("a", "b"), "c", "h:1/x", "include me='c'"),
        (("a", "a"), "a", "h:1/x", "unique names"),
        (("a", "b"), "a", "h:1", "host:port/prefix"),
    ],
)
def test_invalid_peers_arguments_raise(names, me, store, message):
    with pytest.raises(ValueError, match=message):
        pc.Peers(names, me, store)
