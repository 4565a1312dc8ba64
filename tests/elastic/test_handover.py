"""Tests joining an elastic run over a slow link, and resuming with the local steps taken since the last round."""

from __future__ import annotations

import io
import sys
import threading
import time
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch

import ptcollect as pc
from ptcollect.elastic import lighthouse as leases
from ptcollect.elastic import state_server
from ptcollect.elastic.island import Island
from ptcollect.elastic.state_server import download_payload
from ptcollect.engine.distributed.threads import in_thread
from tests.elastic.cluster import MEAN, list_events, make_layer
from tests.elastic.test_rounds import Alone
from tests.support.relay import relay_server


def test_a_slow_joiner_downloads_once_and_reports_progress(cluster, monkeypatch):
    cluster.add(make_layer(1.0))
    fill = state_server.fill_snapshot
    monkeypatch.setattr(state_server, "fill_snapshot", lambda *a: fill(*a) or time.sleep(leases.LEASE_SECONDS + 1))
    joiner = cluster.add(make_layer())
    assert cluster.train_round(1.0, 3.0) == [3.0, 3.0]
    assert len(list_events(joiner, "joined")) == 1
    assert list_events(joiner, "downloading")[-1] == {"event": "downloading", "bytes": 64, "total": 64}


def test_a_second_joiner_does_not_wait_for_the_first(cluster, monkeypatch):
    cluster.add(make_layer(1.0))
    load, started, proceed = torch.load, threading.Event(), threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(torch, "load", lambda *a, **k: started.set() or (proceed.wait(120) and load(*a, **k)))
        first = in_thread(lambda: pc.rounds(MEAN, make_layer(), pc.lighthouse(cluster.address)), "join")
        cluster.step_until(started.is_set)
    second = cluster.add(make_layer())
    proceed.set()
    first.result().close()
    assert second.rounds.state["step"] == first.result().state["step"]
    assert cluster.train_round(1.0, 3.0) == [3.0, 3.0], "a joiner that left postpones nothing"


def test_a_download_lease_is_renewed_while_other_shards_are_downloading(cluster, monkeypatch):
    monkeypatch.setattr(sys.modules[pc.lighthouse.__module__], "RENEW_SECONDS", 0.05)
    server, renewals = cluster.add(make_layer()).crew._server, []
    server.on_renew = renewals.append
    with closing(Island(None, make_layer(), pc.lighthouse(cluster.address, timeout=0.5))) as island:
        island.parts = 2
        download = island.fetch(server.address, 1)
        cluster.step_until(lambda: len(renewals) > 20)
        island.finish_fetch(download)
        assert not download.awaits_shards


def test_the_state_server_reports_a_round_in_progress(cluster):
    first, second = (cluster.add(make_layer()) for _ in range(2))
    cluster.finish_round()
    second.rounds.step()
    while first.rounds._under_way in (None, first.rounds._question):
        first.rounds.step()  # into a round that cannot end until the second steps again
        time.sleep(0.005)
    assert first.crew._server.running_round
    cluster.finish_round()


def test_a_stalled_or_overlong_state_download_stops_delaying_rounds(monkeypatch):
    now = 1
    monkeypatch.setattr(leases, "time", SimpleNamespace(monotonic=lambda: now))
    granted, awaited = leases.Leases(limit=20), {}
    granted.grant("dead", 7, 0.0)
    granted.grant("endless", 7, 0.0)
    assert granted.list_awaited(6) == [], "they wait for this very round"
    for now in (2, 10, 30):
        granted.renew("endless")
        awaited[now] = granted.list_awaited(7)
    assert awaited == {2: ["dead", "endless"], 10: ["endless"], 30: []}


def test_a_joining_worker_downloads_neither_residuals_nor_all_zero_tensors(cluster):
    member, sizes = cluster.add(make_layer(1.0, 2**14), pc.recipes.muloco(1)), []
    for _ in range(2):
        relay, address = relay_server(member.crew._server.address)
        with relay:
            state = download_payload(address, 1, 0, 60.0)["state"]
        sizes.append(relay.forwarded)
        torch.testing.assert_close(state["diloco"], member.rounds.state["diloco"], rtol=0, atol=0, check_stride=True)
        cluster.train_round(torch.linspace(0, 1, 2**14))
    assert [size / member.model.weight.nbytes for size in sizes] == pytest.approx([1, 2], abs=0.02)  # then momentum


def save(rounds):
    torch.save(rounds.state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.fixture
def saved():
    """Return a checkpoint taken after a round left the weights at 1 and one local step moved them to 3."""
    model = make_layer(1.0)
    rounds = pc.rounds(MEAN, model, Alone(), every="1h", new=True, run="ours")
    model.weight.data += 2
    rounds.step(weight=512)
    rounds.close()
    return save(rounds)


@pytest.mark.parametrize(("loaded", "expected", "weight"), [(3.0, 3.0, 512), (0.0, 1.0, 0), (9.0, 1.0, 0)])
def test_resuming_keeps_saved_local_steps_or_logs_that_they_are_lost(saved, caplog, loaded, expected, weight):
    model, events = make_layer(loaded), []
    rounds = pc.rounds(MEAN, model, Alone(), state=saved, log=events.append)
    assert (model.weight.mean().item(), events[0]["weight"]) == (expected, weight)
    assert ("resuming without the 1 local steps" in caplog.text) == (not weight)
    assert rounds.state["run"]["id"] == saved["run"]["id"]


def test_a_checkpoint_of_another_run_or_model_raises_and_leaves_the_weights_unchanged(saved):
    for model, run, message in ((make_layer(), "new", "to run 'ours'"), (make_layer(width=6), None, r"\(4, 6\) among")):
        with pytest.raises(pc.PipelineError, match=message):
            pc.rounds(MEAN, model, Alone(), state=saved, run=run)
        assert not model.weight.any()


@pytest.mark.parametrize("counted", [False, True])
def test_checkpointed_local_steps_are_averaged_exactly_once(cluster, counted):
    cluster.add(make_layer())
    leaving = cluster.add(make_layer())
    cluster.finish_round()
    leaving.model.weight.data += 2
    leaving.rounds._weight = 1.0  # a step would already ask for the next round
    state = save(leaving.rounds)
    if counted:
        cluster.finish_round()
    cluster.members.pop().rounds.close()
    cluster.add(make_layer(2.0), state=state)
    assert cluster.train_round(0.0, 0.0) == pytest.approx([2.0, 2.0])
