"""Tests elastic training with `pc.rounds`: starting, joining, leaving and non-finite parameters."""

from __future__ import annotations

import atexit
import io
import math
import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist

import ptcollect as pc
from ptcollect.elastic.crew import Gathering
from ptcollect.elastic.handover import match_state_devices
from ptcollect.elastic.identity import Identity
from ptcollect.elastic.state_server import download_payload
from ptcollect.engine.distributed.threads import in_thread
from tests.elastic.scripted_crew import Scripted
from tests.support.ranks import run

SYNC = pc.chain(pc.diloco(1), pc.error_feedback(), pc.bucketize(), pc.compress("int8"), pc.all_to_all_avg())


@pytest.mark.parametrize(
    "rounds", [pc.diloco(1, outer=pc.sgd(1.0)), pc.local_sgd(1), pc.streaming_diloco(1, fragments=1, outer=pc.sgd(1.0))]
)
def test_rank_weights_apply_to_the_pseudo_gradients(rounds):
    sync, start = pc.chain(rounds, pc.all_to_all_avg()), {"w": torch.tensor([5.0, 7.0])}
    steps = [10.0, 30.0, 0.0]
    updates = [torch.tensor([1.0, -1.0]), torch.tensor([2.0, 4.0]), torch.tensor([100.0, 100.0])]
    trees = [{"w": start["w"] + each} for each in updates]
    run = pc.simulate(sync, trees, [sync.init(start)] * 3, weights=steps)
    expected = start["w"] + sum(w * m for w, m in zip(steps, updates, strict=True)) / 40
    for tree in run.trees:
        torch.testing.assert_close(tree["w"], expected)


MEMBERS = ("ab", "ab", "abc", "", "abc", "bc", "bc")
"""Worker c joins in the third round; then the membership service fails once; worker a leaves after round four."""


def train_with_changing_members(rank: int, n: int) -> dict[str, Any]:
    """Train one elastic worker while workers join and leave according to the schedule in `MEMBERS`.

    The result includes the worker's logged events and, for each round, the global parameters as raw bytes.
    """
    epochs = [i for i, names in enumerate(MEMBERS) if "abc"[rank] in names]
    last = sum(map(bool, MEMBERS[: epochs[-1] + 1]))
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
    events: list[dict[str, Any]] = []
    rounds = pc.rounds(
        SYNC,
        model,
        Scripted(rank, MEMBERS, epochs[0], "trains"),
        every=0.0,
        new=rank != 2,
        log=events.append,
        patience=60.0,
    )
    optimizer, anchors_by_round, steps = torch.optim.SGD(model.parameters(), lr=0.01), {}, 0
    random = torch.Generator().manual_seed(rank)
    while True:
        anchors_by_round[rounds.state["step"]] = b"".join(
            x.numpy().tobytes() for x in rounds.state["diloco"]["anchor"].values()
        )
        if rounds.state["step"] == last:
            break
        x = torch.randn(16, 4, generator=random)
        optimizer.zero_grad()
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        rounds.step(weight=16)
        steps += 1
    merged = sum(event["weight"] for event in events if event["event"] == "round")
    assert merged + rounds._weight == 16 * steps, "work was lost or counted twice"
    return {"told": events, "bits": anchors_by_round}


def test_rounds_continue_while_workers_join_and_leave():
    a, b, c = run(3, train_with_changing_members, group=False)
    for one, other in ((a, b), (b, c)):
        common = one["bits"].keys() & other["bits"].keys()
        assert len(common) > 2
        assert all(one["bits"][each] == other["bits"][each] for each in common)
    assert [event["event"] for event in c["told"]][:3] == ["joined", "nobody tells who is there", "round"]
    assert [event["peers"] for event in b["told"] if event["event"] == "round"] == [2, 2, 2, 3, 2, 2]


def start_with_different_weights(rank: int, n: int) -> str:
    model = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.constant_(model.weight, float(rank))
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    crew = Scripted(rank, ["ab"] * 3, 0, "anywhere")
    crew.ask = lambda rounds, _, *rest, ask=crew.ask: ask(rounds, "", *rest)  # a custom crew that ignores identities
    with pytest.raises(pc.TreeMismatchError, match="use the same seed") as caught:
        pc.rounds(sync, model, crew, every=0.0, new=True, patience=20.0)
    return str(caught.value)


def test_workers_that_start_a_run_with_different_weights_raise():
    messages = run(2, start_with_different_weights, group=False)
    assert all("'weight' has different values" in message for message in messages)


def test_a_loaded_state_moves_to_the_models_device():
    saved = {"step": 3, "diloco": {"anchor": {"w": torch.ones(2)}}}
    state = match_state_devices(saved, {"step": 0, "diloco": {"anchor": {"w": torch.ones(2, device="meta")}}})
    assert state["diloco"]["anchor"]["w"].is_meta
    assert state["step"] == 3


class Unlucky:
    """A fake membership service that makes a worker fail a round and then rejoin.

    Its first response lists only this worker, and the second adds a dead peer. The third reports that the peers are one
    round ahead, so the worker must download their state.
    """

    def __init__(self) -> None:
        self.store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        place, self.served = f"127.0.0.1:{self.store.port}", {}
        with_a_ghost = pc.Peers(("me", "ghost"), "me", f"{place}/two", connect=0.2)
        alone = pc.Peers(("me",), "me", f"{place}/one")
        self.answers = [Gathering(alone, 0, ""), Gathering(with_a_ghost, 1, ""), Gathering(None, 2, "theirs")]

    def ask(self, rounds: int, made_at: str, failures: int, delay: float) -> Future[Gathering]:
        return in_thread(lambda: self.answers.pop(0), "ask")

    def serve(self, payload: dict[str, Any]) -> str:
        self.served = payload
        return ""

    def fetch(self, source: str, rounds: int, part: int) -> Future[dict[str, Any]]:
        state = self.served["state"]
        anchor = {name: torch.full_like(each, 100.0) for name, each in state["diloco"]["anchor"].items()}
        newer = {**state, "step": rounds, "diloco": {**state["diloco"], "anchor": anchor}}
        return in_thread(lambda: {**self.served, "state": newer}, "fetch")

    def close(self) -> None:
        self.answers.clear()


def test_local_steps_survive_a_failed_round_and_a_rejoin():
    model, events = torch.nn.Linear(1, 1), []
    torch.nn.init.zeros_(model.weight)
    torch.nn.init.zeros_(model.bias)
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, model, Unlucky(), every=0.0, new=True, patience=10.0, log=events.append)
    with torch.no_grad():
        model.weight += 10
    end = time.monotonic() + 60
    while (not events or events[-1]["event"] != "joined") and time.monotonic() < end:
        rounds.step()
        time.sleep(0.01)
    assert [event["event"] for event in events] == ["round", "failed", "joined"]
    assert events[-1]["dropped"] == 0
    assert (model.weight.item(), model.bias.item()) == (110.0, 100.0)


class Others(Unlucky):
    """A fake membership service that passes the peers' downloaded state through `changed`, to make it incompatible."""

    def __init__(self, changed: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        super().__init__()
        self.changed = changed

    def fetch(self, source: str, rounds: int, part: int) -> Future[dict[str, Any]]:
        theirs = super().fetch(source, rounds, part).result()
        return in_thread(lambda: self.changed(theirs), "fetch")


def with_a_layer_more(theirs: dict[str, Any]) -> dict[str, Any]:
    return {**theirs, "model": {**theirs["model"], "more": "(1,) torch.float32"}}


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        (
            lambda theirs: {**theirs, "made at": theirs["made at"].replace('"pipeline": "', '"pipeline": "x')},
            "the other workers run a different pipeline",
        ),
        (with_a_layer_more, "'more' is synchronized either by this worker or by the others"),
    ],
)
def test_a_worker_with_another_pipeline_or_model_cannot_join(changed, message):
    # If it joined, every later round would fail on all workers.
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, torch.nn.Linear(1, 1), Others(changed), every=0.0, new=True, patience=10.0)
    with pytest.raises(pc.PipelineError, match=message):
        step_until_event_count(rounds, [], 1)


class Alone:
    """A fake membership service whose only member is this process."""

    def __init__(self) -> None:
        self.store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.asked, self.closed = 0.0, False

    def ask(self, rounds: int, made_at: str, failures: int, delay: float) -> Future[Gathering]:
        self.asked = time.monotonic()
        peers = pc.Peers(("me",), "me", f"127.0.0.1:{self.store.port}/{rounds} {failures}")
        return in_thread(lambda: Gathering(peers, rounds, ""), "ask")

    def serve(self, payload: dict[str, Any]) -> str:
        return ""

    def fetch(self, source: str, rounds: int, part: int) -> Future[dict[str, Any]]:
        raise AssertionError("nobody has more")

    def close(self) -> None:
        self.closed = True


class Useless(Alone):
    """A fake membership service that never lets a worker join.

    Each membership request returns `answer`. If `answer` is an exception the request fails, and if None it hangs.
    """

    def __init__(self, answer: Gathering | OSError | None) -> None:
        super().__init__()
        self.answer = answer

    def ask(self, rounds: int, made_at: str, failures: int, delay: float) -> Future[Gathering]:
        answer: Future[Gathering] = Future()
        if isinstance(self.answer, OSError):
            answer.set_exception(self.answer)
        elif self.answer is not None:
            answer.set_result(self.answer)
        return answer

    def fetch(self, source: str, rounds: int, part: int) -> Future[dict[str, Any]]:
        return in_thread(lambda: download_payload(source, rounds, part, 1.0), "fetch")


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (None, "the lighthouse has not formed a quorum"),
        (OSError("the lighthouse is away"), "the lighthouse is away"),
        (Gathering(None, -1, ""), "no worker has a state to start from; pass new=True"),
        (Gathering(None, 3, "http://127.0.0.1:1/"), "Connection refused"),
    ],
)
def test_a_worker_that_cannot_join_times_out_with_the_cause_and_disconnects(answer, why):
    sync, crew = pc.chain(pc.diloco(1), pc.all_to_all_avg()), Useless(answer)
    with pytest.raises(TimeoutError, match=why):
        pc.rounds(sync, torch.nn.Linear(1, 1), crew, every=0.0, patience=0.5)
    assert crew.closed, "the others would wait for it"


def test_time_spent_joining_does_not_count_as_step_time():
    # Peers extend their timeout by a worker's step time.
    crew = Alone()
    rounds = pc.rounds(pc.chain(pc.diloco(1), pc.all_to_all_avg()), torch.nn.Linear(1, 1), crew, every=1e9, new=True)
    assert rounds._stepped > crew.asked


class Flaky(Alone):
    """A fake membership service that succeeds or fails according to one letter of `script` per attempt.

    "r" is a successful round, "q" a failed quorum request, "d" a failed download, and "f" a failure during the round.
    """

    def __init__(self, script: str, seconds: float = 0.0) -> None:
        super().__init__()
        self.script, self.seconds = iter(script), seconds

    def ask(self, rounds: int, made_at: str, failures: int, delay: float) -> Future[Gathering]:
        absent = pc.Peers(("me", "absent"), "me", f"127.0.0.1:{self.store.port}/absent {failures}", connect=0.2)
        answers = {"q": OSError("away"), "d": Gathering(None, 3, ""), "f": Gathering(absent, rounds, "")}
        attempt = next(self.script, "r")
        return (super() if attempt == "r" else Useless(answers[attempt])).ask(rounds, made_at, failures, delay)

    def fetch(self, source: str, rounds: int, part: int) -> Future[dict[str, Any]]:
        def fail() -> dict[str, Any]:
            time.sleep(self.seconds)
            raise OSError("gone")

        return in_thread(fail, "fetch")


@pytest.mark.parametrize(
    ("script", "cause"), [("rqrdr", None), ("rdqqqq", "away"), ("rqddd", "gone"), ("rqf", "could not connect")]
)
def test_repeated_failures_give_one_warning(caplog, script, cause):
    sync, events = pc.chain(pc.diloco(1), pc.all_to_all_avg()), []
    rounds = pc.rounds(sync, torch.nn.Linear(1, 1), Flaky(script), every=0.0, new=True, log=events.append)
    step_until_event_count(rounds, events, len(script) + 1)
    rounds.close()
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == bool(cause)
    assert all(re.search(rf"2 attempts .* \d+ s since its last successful round; .*{cause}", each) for each in warnings)


def test_an_overdue_quorum_gives_a_warning(caplog, monkeypatch):
    crew = Alone()
    rounds = pc.rounds(pc.chain(pc.diloco(1), pc.all_to_all_avg()), torch.nn.Linear(1, 1), crew, every=0.0, new=True)
    monkeypatch.setattr(crew, "ask", lambda *_: Future())
    monkeypatch.setattr("ptcollect.elastic.member._ANSWER_SECONDS", 0.0)
    step_until_event_count(rounds, caplog.records, 1)
    rounds.close()
    assert re.search(r"no quorum has formed, .* since its last successful round; .*min_replicas", caplog.text)


def test_time_in_a_failed_download_does_not_count_toward_the_join_timeout():
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, torch.nn.Linear(1, 1), Flaky("d", 1.2), every=0.0, new=True, patience=1.0)
    assert rounds.state["step"] == 1


def step_until_event_count(rounds: Any, told: list[dict[str, Any]], count: int) -> None:
    """Call `rounds.step()` until the list `told` holds `count` events, for at most 60 seconds."""
    end = time.monotonic() + 60
    while len(told) < count and time.monotonic() < end:
        rounds.step()
        time.sleep(0.005)


def test_a_worker_with_nan_parameters_raises_and_leaves_the_global_state_finite():
    model, crew = torch.nn.Linear(2, 1), Alone()
    rounds = pc.rounds(pc.chain(pc.diloco(1), pc.all_to_all_avg()), model, crew, every=0.0, new=True)
    with torch.no_grad():
        model.bias.fill_(math.nan)
    with pytest.raises(pc.NonFiniteError, match=r"'bias' is not finite after 1 rounds.*without new=True"):
        step_until_event_count(rounds, [], 1)
    rounds.step()  # a no-op after the error
    assert all(torch.isfinite(each).all() for each in rounds.state["diloco"]["anchor"].values())
    assert crew.closed, "the others would wait for it"


def test_non_finite_batch_norm_statistics_are_rolled_back():
    model, events = torch.nn.BatchNorm1d(2), []
    model.register_buffer("mask", torch.tensor([0.0, -math.inf]))
    rounds = pc.rounds(
        pc.chain(pc.diloco(1), pc.all_to_all_avg()), model, Alone(), every=0.0, new=True, log=events.append
    )
    model(torch.tensor([[1.0, 2.0], [3.0, math.inf]]))  # one of the means is infinite now, and its variance NaN
    step_until_event_count(rounds, events, 3)
    for buffers in (dict(model.named_buffers()), rounds.state["buffers"]):
        assert buffers["running_mean"].tolist() == [0.0, 0.0]
        assert buffers["running_var"].tolist() == [1.0, 1.0]
        assert buffers["mask"].tolist() == [0.0, -math.inf]


def test_a_buffer_that_starts_as_nan_does_not_trigger_a_rollback():
    model, events = torch.nn.BatchNorm1d(2), []
    model.register_buffer("not_yet", torch.tensor(math.nan))
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, model, Alone(), every=0.0, new=True, log=events.append)
    model(torch.tensor([[1.0, 2.0], [3.0, 8.0]]))
    step_until_event_count(rounds, events, 3)
    assert model.running_mean.tolist() == [pytest.approx(0.2), pytest.approx(0.5)]


def test_layers_may_be_frozen_and_unfrozen():
    model, events = torch.nn.Linear(2, 1), []
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, model, Alone(), every=0.0, new=True, log=events.append)
    for is_trainable in (False, True):
        model.bias.requires_grad_(is_trainable)
        step_until_event_count(rounds, events, len(events) + 2)
    assert [event["event"] for event in events] == ["round"] * 5


def test_unfreezing_a_parameter_that_was_frozen_at_the_start_raises():
    model = torch.nn.Linear(2, 1)
    model.bias.requires_grad_(False)
    rounds = pc.rounds(pc.chain(pc.diloco(1), pc.all_to_all_avg()), model, Alone(), every=0.0, new=True)
    model.bias.requires_grad_(True)
    with pytest.raises(pc.PipelineError, match=r"'bias' was frozen when pc.rounds.* unfreeze it before pc.rounds"):
        step_until_event_count(rounds, [], 1)


def test_step_starts_no_round_after_close():
    model, events = torch.nn.Linear(2, 1), []
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, model, Alone(), every=0.0, new=True, log=events.append)
    rounds.close()
    for _ in range(20):
        rounds.step()
        time.sleep(0.01)
    assert [event["event"] for event in events] == ["round"]


def close_during_a_round(rank: int, n: int) -> tuple[list[str], list[str]]:
    """Call `rounds.close()` on rank 0 during an averaging round, while rank 1 completes that round.

    Return the names of this rank's logged events and, on rank 0, the names of any leaked threads.
    """
    model, events, before = torch.nn.Linear(2, 1), [], threading.enumerate()
    torch.nn.init.zeros_(model.weight)
    torch.nn.init.zeros_(model.bias)
    crew = Scripted(rank, ["ab", "ab", "b"], 0, "leaves")
    rounds = pc.rounds(
        pc.chain(pc.diloco(1), pc.all_to_all_avg()), model, crew, every=0.0, new=True, patience=60.0, log=events.append
    )
    end = time.monotonic() + 60
    if rank == 0:
        while rounds._under_way in (None, rounds._question):
            rounds.step()
        rounds.close()
    while (len(events) < 2 if rank else set(threading.enumerate()) - set(before)) and time.monotonic() < end:
        if rank:
            rounds.step()
        time.sleep(0.01)
    left = [thread.name for thread in threading.enumerate() if thread not in before]
    return [event["event"] for event in events], left if rank == 0 else []


def test_closing_mid_round_lets_the_peer_finish_and_leaks_no_threads():
    assert run(2, close_during_a_round, group=False) == [(["round"], []), (["round", "round"], [])]


def test_a_round_with_an_infinite_result_is_discarded():
    model, events = torch.nn.Linear(2, 1), []
    sync = pc.chain(pc.diloco(1, outer=pc.sgd(1e30)), pc.all_to_all_avg())
    rounds = pc.rounds(sync, model, Alone(), every=0.0, new=True, log=events.append)
    with torch.no_grad():
        model.weight.fill_(1e20)
    step_until_event_count(rounds, events, 3)
    assert [event["event"] for event in events] == ["round", "failed", "failed"]
    assert model.weight.tolist() == [[pytest.approx(1e20)] * 2]


def test_a_checkpoint_restores_the_models_buffers():
    model, events = torch.nn.BatchNorm1d(2), []
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, model, Alone(), every=0.0, new=True, log=events.append)
    model(torch.tensor([[1.0, 2.0], [3.0, 8.0]]))
    mean = model.running_mean.clone()
    step_until_event_count(rounds, events, 3)
    file = io.BytesIO()
    torch.save({"sync": rounds.state}, file)
    file.seek(0)
    saved, new_model = torch.load(file, weights_only=True)["sync"], torch.nn.BatchNorm1d(2)
    restarted = pc.rounds(sync, new_model, Alone(), every=1e9, state=saved)
    assert mean.tolist() == new_model.running_mean.tolist() == [pytest.approx(0.2), pytest.approx(0.5)]
    assert restarted.state["step"] == saved["step"] + 1


def test_peer_timeouts_grow_with_the_slowest_workers_step_time(monkeypatch):
    participants = {}

    def quorum(name: str, **about: Any) -> SimpleNamespace:
        participants[name] = SimpleNamespace(replica_id=name, **about)
        return SimpleNamespace(quorum_id=1, participants=list(participants.values()))

    monkeypatch.setattr("ptcollect.elastic.lighthouse._client", lambda _: SimpleNamespace(quorum=quorum))
    one, other = (pc.lighthouse("http://127.0.0.1:1") for _ in "ab")

    def peers(*delays: float) -> pc.Peers:
        made_at = Identity(since=1.0).encode()  # members of a running run, which do not probe each other
        answers = [crew.ask(0, made_at, 0, delay).result() for crew, delay in zip((other, one), delays, strict=True)]
        return answers[1].peers

    first, same, slow, again = peers(0.0, 0.0), peers(0.5, 7.5), peers(600.0, 0.0), peers(0.0, 0.0)
    assert [first.connect, same.connect, slow.connect] == [3.0, 10.5, 603.0]
    assert first == same, "the connection is to be kept"
    assert slow.timeout > 600, "who has kept it waits as well"
    assert len({first.store, slow.store, again.store}) == 3, "at an old place are old addresses"
    one.close()
    other.close()


def test_the_heartbeat_thread_stops_at_exit(monkeypatch):
    # A running heartbeat thread aborted one process in twelve at exit.
    ends, client = [], SimpleNamespace(quorum=lambda *_, **__: None, heartbeat=lambda *_, **__: time.sleep(0.5))
    monkeypatch.setattr("ptcollect.elastic.lighthouse._client", lambda _: client)
    monkeypatch.setattr(atexit, "register", ends.append)
    crew = pc.lighthouse("http://127.0.0.1:1")
    crew.ask(0, "", 0, 0.0).exception()
    time.sleep(0.3)
    ends[0]()
    assert "ptcollect heartbeat" not in [thread.name for thread in threading.enumerate()]


def test_peers_accepts_a_list_and_malformed_elastic_arguments_raise():
    assert pc.Peers(["a", "b"], "a", "h:1/x") == pc.Peers(("a", "b"), "a", "h:1/x")
    with pytest.raises(ValueError, match=r"expected seconds, .*got '60 steps'"):
        pc.rounds(SYNC, torch.nn.Linear(1, 1), None, every="60 steps")
    with pytest.raises(TypeError, match=r"pc.lighthouse\(.*ask, serve, fetch and close, got 'http://head:29510'"):
        pc.rounds(SYNC, torch.nn.Linear(1, 1), "http://head:29510")
    with pytest.raises(ValueError, match=r'expected an address such as "http://head:29510", got \'head:29510\''):
        pc.lighthouse("head:29510")


def test_rounds_rejects_a_pipeline_that_lacks_diloco_with_a_period_of_one():
    for sync in (pc.chain(pc.diloco(500), pc.ring_reduce()), pc.ring_reduce()):
        with pytest.raises(pc.PipelineError, match=r"expected chain\(diloco\(1\), ..., reducer\)"):
            pc.rounds(sync, torch.nn.Linear(1, 1), None)
