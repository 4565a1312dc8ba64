"""Calls among `Peers`, which are no group of torch.distributed."""

from __future__ import annotations

import os
import socket
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from tests.support.ranks import run


def company(rank: int, names: str, prefix: str, **options: float) -> pc.Peers:
    """Those of rank a, b, c ... whose letters are in `names`."""
    return pc.Peers(tuple(names), "abcd"[rank], f"127.0.0.1:{os.environ['MASTER_PORT']}/{prefix}", **options)


def meets_in_turn(rank: int, n: int) -> list[float]:
    """All, then two of them, then all again."""
    assert not dist.is_initialized()
    mean, found = pc.chain(pc.bucketize(), pc.ring_reduce()), []
    for names, prefix in (("abc", "1"), ("ac", "2"), ("abc", "3")):
        if "abcd"[rank] in names:
            found.append(float(mean({"w": torch.tensor([10.0**rank])}, group=company(rank, names, prefix))["w"]))
    return found


def test_membership_is_an_input():
    everyone, two = 111 / 3, 101 / 2
    assert run(3, meets_in_turn, group=False) == [
        pytest.approx([everyone, two, everyone]),
        pytest.approx([everyone, everyone]),
        pytest.approx([everyone, two, everyone]),
    ]


class Reconfigured(dist.ProcessGroup):
    """Stands for another group after each change of members, as torchft's do."""

    def __init__(self) -> None:
        super().__init__(0, 1)

    def configure(self, prefix: str, rank: int, n: int) -> None:
        store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False)
        self.parent = dist.ProcessGroup(dist.PrefixStore(prefix, store), rank, n)
        gloo = dist.ProcessGroupGloo(dist.PrefixStore(f"gloo {prefix}", store), rank, n, timedelta(seconds=60))
        self.parent._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
        self.parent._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, gloo)


def asks_groups_that_torch_does_not_know(rank: int, n: int) -> list[float]:
    group, found = Reconfigured(), []
    for members in ((0, 1, 2), (0, 1)):
        if rank in members:
            group.configure(str(members), rank, len(members))
            found.append(float(pc.ring_reduce()(torch.tensor(10.0**rank), group=group)))
    return found


def test_groups_outside_of_torchs_world():
    both = [pytest.approx(37.0), pytest.approx(5.5)]
    assert run(3, asks_groups_that_torch_does_not_know, group=False) == [both, both, both[:1]]


def loses_one(rank: int, n: int) -> str:
    peers = company(rank, "abc", "lost", timeout=60.0, connect=60.0)
    pc.ring_reduce()(torch.ones(2), group=peers)
    if rank == 2:
        os._exit(3)
    try:
        for _ in range(2):
            pc.ring_reduce()(torch.ones(2), group=peers)
    except pc.PeerLostError as error:
        rest = company(rank, "ab", "rest")
        assert pc.ring_reduce()(torch.tensor([float(rank)]), group=rest).tolist() == [0.5]
        return str(error)
    return "nothing"


def test_who_is_left_goes_on_with_other_peers():
    for told in run(3, loses_one, group=False, ends={2: 3})[:2]:
        assert "rank" in told
        assert "(c)" in told or "(a)" in told or "(b)" in told


def waits_for_one_who_never_comes(rank: int, n: int) -> str:
    peers = company(rank, "abc", "alone", timeout=60.0, connect=0.5 if rank == 0 else 60.0)
    with pytest.raises(pc.PeerLostError, match="found no connection to all 3 ranks") as caught:
        pc.ring_reduce()(torch.ones(2), group=peers)
    return str(caught.value)


def test_who_gives_up_is_heard_by_those_who_still_wait():
    patient = run(2, waits_for_one_who_never_comes, group=False)[1]
    assert "rank 0 (a) has given up" in patient


@pytest.mark.parametrize("toward", ["127.0.0.1", "192.0.2.1"])
def test_peers_listen_where_they_reach_their_store(toward, monkeypatch):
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
        (("a", "b"), "c", "h:1/x", "'c' among them"),
        (("a", "a"), "a", "h:1/x", "different names"),
        (("a", "b"), "a", "h:1", "host:port/prefix"),
    ],
)
def test_peers_that_cannot_be(names, me, store, message):
    with pytest.raises(ValueError, match=message):
        pc.Peers(names, me, store)
