"""Tests how a joining worker downloads the training state, over one connection and over several."""

from __future__ import annotations

import time
from concurrent.futures import Future
from contextlib import closing

import pytest
import torch

from ptcollect.elastic.state_server import StateServer, download_payload
from ptcollect.engine.distributed.threads import in_thread
from tests.support.relay import relay_server


def make_payload(step, **tensors):
    return {"state": {"step": step, **(tensors or {"w": torch.full((2**20,), float(step))})}, "others": []}


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.fixture
def server():
    with closing(StateServer("127.0.0.1", 0, "sesame")) as server:
        server.payload = make_payload(1)
        yield server


@pytest.fixture
def link(server, monkeypatch):
    """Yield a TCP relay to the state server, and the relayed address. Downloads use four connections."""
    monkeypatch.setenv("PTCOLLECT_CONNECTIONS", "4")
    relay, address = relay_server(server.address)
    with relay:
        yield relay, address


@pytest.mark.parametrize("connections", [1, 4])
def test_every_kind_of_tensor_is_downloaded_bitwise_intact(server, link, monkeypatch, connections):
    monkeypatch.setenv("PTCOLLECT_CONNECTIONS", str(connections))
    (relay, address), base = link, torch.randn(701, 1003)
    tensors = {
        "base": base,
        "transposed": base.T,
        "slice": base[5:, 3::2],
        "bits": base.view(torch.int32),
        "empty": torch.zeros(0, 3),
        "bf16": torch.randn(300_001).bfloat16(),
        "mask": torch.rand(7) > 0.5,
        "scalar": torch.tensor(3),
        "zeros": torch.zeros(1000, 1000),
        "minus zero": -torch.zeros(3),
        "conjugate": torch.randn(3, dtype=torch.complex64).conj(),
    }
    server.payload, reports = make_payload(1, **tensors), []
    state = download_payload(address, 1, 0, 60.0, lambda *progress: reports.append(progress))["state"]
    assert list(state) == ["step", *tensors]
    torch.testing.assert_close(state, server.payload["state"], rtol=0, atol=0, check_stride=True)
    assert state["minus zero"].signbit().all()
    assert state["transposed"].data_ptr() == state["bits"].data_ptr() == state["base"].data_ptr()
    total = base.nbytes + tensors["bf16"].nbytes
    assert reports[-1][0] == reports[-1][1] == pytest.approx(total, abs=100)
    assert relay.forwarded == pytest.approx(total, rel=0.01)
    wait_until(lambda: len(relay.streams) == connections and not server.snapshots)


def test_a_running_download_keeps_its_snapshot_when_the_served_state_changes(server, link):
    relay, address = link
    relay.limit = 50_000
    download = in_thread(lambda: download_payload(address, 1, 0, 60.0), "fetch")
    wait_until(lambda: relay.forwarded >= relay.limit and len(relay.streams) == 4)
    server.payload = make_payload(2)
    assert download_payload(server.address, 1, 0, 60.0)["state"]["w"].eq(2).all()
    relay.limit = 2**30
    assert download.result()["state"]["w"].eq(1).all()


def test_the_download_times_out_only_when_no_data_arrives(link):
    (relay, address), reports = link, [(0, 0)]
    relay.limit = 50_000
    download = in_thread(
        lambda: download_payload(address, 1, 0, 1.5, lambda *progress: reports.append(progress)), "fetch"
    )
    for _ in range(8):
        time.sleep(0.25)
        relay.limit += 200_000
    with pytest.raises(OSError, match=rf"127.0.0.1:{relay.port}: the worker .* sent no data for 1.5 s"):
        download.result()
    assert reports[-1][0] > relay.limit - 100_000


@pytest.mark.parametrize("limit", [0, 50_000])
def test_the_download_raises_if_the_server_dies_mid_response(link, limit):
    relay, address = link
    relay.limit = limit
    download = in_thread(lambda: download_payload(address, 1, 0, 60.0), "fetch")
    wait_until(lambda: relay.streams and relay.forwarded >= limit)
    relay.close()
    with pytest.raises(OSError, match=rf"cannot download the state from 127.0.0.1:{relay.port}"):
        download.result(30)


def test_state_download_waits_for_a_slow_round_but_raises_if_that_round_is_retried(server, monkeypatch):
    clock = iter(range(0, 10**9, 100))  # ten timeouts pass in a few requests
    monkeypatch.setattr(
        "ptcollect.elastic.state_server.time", type("Time", (), {"monotonic": clock.__next__, "sleep": id})
    )
    for succeeds in (False, True):
        polls = []
        server.watch_round(call := Future())
        download = in_thread(
            lambda polls=polls: download_payload(server.address, 2, 0, 60.0, lambda *_: polls.append(1)), "fetch"
        )
        wait_until(lambda polls=polls, download=download: len(polls) > 20 or download.done())
        assert not download.done()
        if succeeds:
            server.payload = make_payload(2)
            assert download.result()["state"]["step"] == 2
        else:
            call.set_result(None)
            server.watch_round(Future())
            with pytest.raises(OSError, match="503"):
                download.result(60)
