"""Tests elastic workers behind NAT with forwarded ports, and the rejection of workers that peers cannot reach."""

from __future__ import annotations

import logging
import socket
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

import ptcollect as pc
from ptcollect.elastic.announcements import Announcement
from ptcollect.elastic.endpoint import choose_endpoint
from ptcollect.elastic.identity import Identity
from ptcollect.elastic.reachability import Prober, find_refusals
from ptcollect.elastic.state_server import StateServer
from ptcollect.engine.distributed.threads import in_thread
from tests.elastic.cluster import MEAN, list_events, make_layer
from tests.support.platforms import needs_loopback_aliases, require_torchft
from tests.support.relay import Relay

pytestmark = needs_loopback_aliases
PRIVATE = "127.0.0.4"


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def build_nat(stack, blocked=()):
    """Emulate a NAT that forwards a worker's three ports, except those whose indices are in `blocked`.

    Return the worker's `pc.lighthouse` options and the public sockets.
    """
    while True:
        with ExitStack() as attempt:
            public = [attempt.enter_context(socket.socket()) for _ in range(3)]
            public[0].bind(("127.0.0.1", 0))
            first = public[0].getsockname()[1]
            ports = range(first - 20_000, first - 19_997)  # below the ephemeral range
            try:
                for index in (1, 2):
                    public[index].bind(("127.0.0.1", first + index))
                for port in ports:
                    socket.create_server((PRIVATE, port)).close()
            except (OSError, OverflowError):
                continue
            stack.enter_context(attempt.pop_all())
        for index in {0, 1, 2} - {*blocked}:
            public[index].listen()
            public[index] = stack.enter_context(Relay((PRIVATE, ports[index]), public[index]))
        return {"host": PRIVATE, "ports": ports, "advertise": f"127.0.0.1:{first}"}, public


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_workers_connect_through_forwarded_ports(cluster, stack):
    options, relays = build_nat(stack)
    first = cluster.add(make_layer(1.0), crew={"name": "a", "token": "sesame", **options})
    second = cluster.add(make_layer(), crew={"name": "b", "token": "sesame"})
    assert cluster.train_round(1.0, 3.0) == [3.0, 3.0]
    assert first.rounds.state["made at"] == second.rounds.state["made at"]
    assert first.rounds._question.result().peers.store.startswith(PRIVATE), "it does not dial its own public address"
    assert all(relay.forwarded for relay in relays)
    connections = [len(relay.streams) for relay in relays]
    cluster.finish_round()
    assert connections == [len(relay.streams) for relay in relays], "a steady run probes nothing"


@pytest.mark.parametrize(
    ("name", "token", "blocked", "options"), [("a", None, 2, {}), ("z", "sesame", 0, {"new": True})]
)
def test_an_unreachable_joiner_is_refused(cluster, stack, caplog, name, token, blocked, options):
    members = [cluster.add(make_layer(), crew={"name": each, "token": token}) for each in "mn"]
    nat, public = build_nat(stack, [blocked])
    address = f"127.0.0.1:{public[blocked].getsockname()[1]}"
    with pytest.raises(
        pc.PipelineError, match=rf"reach '{name}:\w+' at {address} \(Connection refused\); .*advertise="
    ):
        cluster.add(make_layer(), crew={"name": name, "token": token, **nat}, **options)
    assert cluster.train_round(1.0, 3.0) == [2.0, 2.0]
    assert [address in warning for warning in list_warnings(caplog)] == [True, True]
    assert not [event for member in members for event in list_events(member, "failed")]


def test_an_unreachable_first_worker_keeps_running_and_is_named_in_the_joiners_error(cluster, stack, caplog):
    nat, public = build_nat(stack, [1])
    cluster.add(make_layer(), crew={"name": "first", **nat})
    with pytest.raises(pc.PipelineError, match=rf"reach 'first:\w+' at 127.0.0.1:{public[1].getsockname()[1]} "):
        cluster.add(make_layer())
    assert cluster.train_round(1.0) == [1.0]
    assert ["cannot reach 'first:" in warning for warning in list_warnings(caplog)] == [True]


def test_the_unreachable_one_of_two_workers_that_start_together_is_rejected(stack):
    server = require_torchft().LighthouseServer("127.0.0.1:0", 2)
    stack.callback(server.shutdown)
    address, (nat, _) = f"http://127.0.0.1:{server.address().rpartition(':')[2]}", build_nat(stack, [0, 1, 2])
    crews = pc.lighthouse(address, name="a", **nat), pc.lighthouse(address, name="b")
    starts = [in_thread(lambda crew=crew: pc.rounds(MEAN, make_layer(), crew, new=True), "join") for crew in crews]
    starts[1].result(60).close()
    with pytest.raises(
        pc.PipelineError, match=r"'b:\w+' cannot reach 'a:\w+' at (127.0.0.1:\d+ \(Conn[^)]*\)[,;] ){3}"
    ):
        starts[0].result(60)


def announce(name, broken=""):
    """Build the status message (`Announcement`) of worker `name`, which cannot reach the workers in `broken`.

    The name selects the worker's role. An uppercase name is an established member, "j" is a joining worker without
    training state, and any other name is a new worker with training state.
    """
    made_at, rounds = Identity(since=float(name.isupper())).encode(), -1 if name == "j" else 0
    return Announcement(rounds, made_at, 0, 0.0, name, 1.0, "", "", "", "", [], dict.fromkeys(broken, "there:1"))


@pytest.mark.parametrize(
    ("broken", "refused"),
    [
        ({"A": "", "b": "A", "c": "A"}, "bc"),  # newcomers do not outvote a member
        ({"A": "c", "B": "", "c": ""}, "c"),  # reachable from one site only
        ({"a": "bc", "b": "", "c": ""}, "a"),  # the prober is at fault
        ({"a": "", "b": "a", "c": "a"}, "a"),
        ({"a": "", "j": "a"}, "j"),
        ({"A": "", "b": "Z"}, ""),  # Z has died since
        ({"A": "b", "b": "c", "c": ""}, "b"),  # a rejected worker's reports are ignored
    ],
)
def test_the_worker_responsible_for_broken_links_is_rejected(broken, refused):
    assert "".join(sorted(find_refusals([announce(*each) for each in broken.items()]))) == refused


def test_a_probe_answered_by_the_wrong_process_fails_only_after_a_retry(monkeypatch):
    monkeypatch.setattr("ptcollect.elastic.reachability.RETRY_SECONDS", 0.0)
    with closing(StateServer("127.0.0.1", 0, "sesame")) as server:
        address, prober = server.origin.removeprefix("http://"), Prober("A")
        stranger = replace(announce("b"), store=address, server=server.origin, nonce="of another machine")
        recovered = replace(stranger, name="c")
        assert prober.probe_links([announce("A"), stranger, recovered])
        assert prober.results == {}
        assert prober.probe_links([announce("A"), stranger, replace(recovered, nonce=server.nonce)])
    assert prober.results == {"b": f"{address} (another process answers)", "c": ""}


def test_a_wildcard_host_advertises_the_local_address_that_reaches_the_lighthouse():
    assert choose_endpoint("127.0.0.1", "0.0.0.0", "", (0, 0, 0)) == ("0.0.0.0", "127.0.0.1", "127.0.0.1", 0)
    endpoint = choose_endpoint("127.0.0.1", "0.0.0.0", "[2001:db8::5]:41000", range(29600, 29606))
    assert (endpoint.local, endpoint.advertise_port(29604)) == ("127.0.0.1", "[2001:db8::5]:41004")


@pytest.mark.parametrize(
    ("advertise", "ports", "message"),
    [
        ("http://127.0.0.1", None, 'expected "host" or "host:port"'),
        (41000, None, 'expected "host" or "host:port"'),
        ("0.0.0.0", None, "that other workers can connect to"),
        ("127.0.0.1:41000", None, "a port needs ports="),
        ("127.0.0.1:65535", range(29600, 29603), "from 65535 to 65537"),
    ],
)
def test_an_invalid_advertise_address_raises(cluster, advertise, ports, message):
    with pytest.raises(ValueError, match=rf"lighthouse\(advertise=.*{message}"):
        pc.lighthouse(cluster.address, advertise=advertise, ports=ports)
