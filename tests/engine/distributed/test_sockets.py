"""Test the TCP socket transport, with each rank running as a thread of this process."""

import socket
import time
from concurrent.futures import wait

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed.addresses import listen, release_port
from ptcollect.engine.distributed.connections import VARIABLE
from ptcollect.engine.distributed.threads import in_thread
from ptcollect.foundation.options import split_address
from tests.support.relay import Relay


@pytest.fixture
def store():
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    yield server
    for name in "abc":
        engine.leave(name)


def make_peers(store, me, names="abc", **options):
    return pc.Peers(names, me, f"127.0.0.1:{store.port}/test", connect=60.0, **options)


def start_mean(peers, numel=1):
    x = torch.full((numel,), 6.0 * peers.names.index(peers.me))
    return in_thread(pc.ring_reduce().start(x, group=peers).wait, "call")


def find_free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def test_a_slow_but_progressing_transfer_causes_no_timeout_on_any_rank(store, monkeypatch):
    monkeypatch.setenv(VARIABLE, "2")
    port, timeout = find_free_port(), 3.0
    with Relay(("127.0.0.1", port)) as relay:
        forwarded = {"port": port, "advertise": f"127.0.0.1:{relay.port}"}
        groups = [make_peers(store, me, timeout=timeout, **(forwarded if me == "a" else {})) for me in "abc"]
        assert [call.result()[0].item() for call in [start_mean(group) for group in groups]] == [6.0] * 3
        relay.limit, began = relay.forwarded + 1000, time.monotonic()
        calls = [start_mean(group, 3_000_000) for group in groups]
        while time.monotonic() - began < 1.5 * timeout:  # a's first message to b trickles, and c waits for b
            relay.limit += 16384
            time.sleep(0.1)
        assert not any(call.done() for call in calls)
        relay.limit = float("inf")
        assert [call.result()[0].unique().tolist() for call in calls] == [[6.0]] * 3


def test_peers_time_out_if_a_rank_never_makes_the_call(store):
    groups = [make_peers(store, me, timeout=2.0) for me in "abc"]
    assert [call.result()[0].item() for call in [start_mean(group) for group in groups]] == [6.0] * 3
    errors = [call.exception() for call in [start_mean(group) for group in groups[:2]]]
    assert [type(error) for error in errors] == [pc.PeerLostError] * 2
    assert "timed out after 2 s of silence" in str(errors)


def test_an_unreachable_member_is_named_with_its_address_and_port(store):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        groups = make_peers(store, "a", "ab", advertise=f"127.0.0.1:{port}"), make_peers(store, "b", "ab")
        for call in [start_mean(group) for group in groups]:
            with pytest.raises(pc.PeerLostError, match=rf"b cannot connect to a at 127.0.0.1, port {port}.*advertise="):
                call.result()


def test_unauthenticated_connections_do_not_block_a_valid_peer(store):
    port = find_free_port()
    first = start_mean(make_peers(store, "a", "ab", port=port, token="sesame"))
    store.wait(["test/ptcollect///2/1/contacts"])
    with socket.create_connection(("127.0.0.1", port)), socket.create_connection(("127.0.0.1", port)) as wrong:
        wrong.sendall(b"\1" + bytes(15) + b"\1" + bytes(71))  # the first of rank 1, without a signature
        second = start_mean(make_peers(store, "b", "ab", token="sesame"))
        assert [call.result()[0].item() for call in (first, second)] == [3.0, 3.0]


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="needs TCP_KEEPIDLE")
def test_idle_connections_are_probed_four_times_per_timeout(store):
    groups = [make_peers(store, me, "ab", timeout=48.0) for me in "ab"]
    assert [call.result()[0].item() for call in [start_mean(group) for group in groups]] == [3.0, 3.0]
    for peer, group in zip((1, 0), groups, strict=True):
        (stream,) = engine._communicator_of(group).groups.private[None].host._channels[peer]._streams
        assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 12


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("203.0.113.5", ("203.0.113.5", None)),
        ("site-a.example:41000", ("site-a.example", 41000)),
        ("2001:db8::5", ("2001:db8::5", None)),
        ("[2001:db8::5]:41000", ("2001:db8::5", 41000)),
    ],
)
def test_advertised_addresses_are_split_into_host_and_port(text, parts):
    assert split_address(text, "advertise") == parts


@pytest.mark.parametrize("text", ["http://site:1", "site:", "site:70000", ":41000", ("site", 1)])
def test_a_malformed_advertised_address_is_refused(text):
    with pytest.raises(ValueError, match=r"Peers\(advertise=...\): expected"):
        pc.Peers("ab", "a", "head:1/x", advertise=text)


def test_a_sender_returns_only_when_its_data_has_been_received(store):
    groups, x = [make_peers(store, me, "ab", timeout=60.0) for me in "ab"], torch.arange(10_000.0)
    assert [call.result()[0].item() for call in [start_mean(group) for group in groups]] == [3.0, 3.0]
    sending = in_thread(pc.broadcast().start(x, group=groups[0], check="off").wait, "call")
    assert not wait([sending], 0.3).done
    assert torch.equal(pc.broadcast()(torch.zeros_like(x), group=groups[1], check="off"), x)
    sending.result()
    sending = in_thread(pc.broadcast().start(x, group=groups[0], check="off").wait, "call")
    engine.leave("b")
    assert isinstance(sending.exception(), pc.PeerLostError)


def test_a_port_is_released_even_if_a_forked_process_holds_it():
    listener = listen("127.0.0.1", find_free_port())
    with listener.dup() as inherited:
        port = inherited.getsockname()[1]
        release_port(listener)
        with listen("127.0.0.1", port) as again:
            assert again.getsockname()[1] == port


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
def test_the_ipv6_wildcard_accepts_ipv4_too():
    with listen("::", 0) as listener, socket.create_connection(("127.0.0.1", listener.getsockname()[1])) as stream:
        assert stream.getpeername()[0] == "127.0.0.1"
