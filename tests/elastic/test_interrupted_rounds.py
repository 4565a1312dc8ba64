"""Tests elastic training (`pc.rounds`) when a worker misses an averaging round or dies, or the network splits."""

from __future__ import annotations

import os
from typing import Any

import torch

import ptcollect as pc
from tests.elastic.scripted_crew import Scripted
from tests.support.ranks import run

MISSED = {"a": ["abc", "abc", "ac", "abc"], "b": ["abc", "abc", "", "abc"], "c": ["abc", "abc", "ac", "abc"]}
"""The members that each worker sees in each round. Worker b cannot reach the membership service in the third."""


def miss_a_round(rank: int, n: int) -> tuple[list[str], list[float], list[float]]:
    def read_residual() -> list[float]:
        return rounds.state["error_feedback"]["residual"]["weight"].flatten().tolist()

    model, events, before = torch.nn.Linear(4, 1, bias=False), [], []
    torch.nn.init.zeros_(model.weight)
    sync = pc.chain(pc.diloco(1), pc.error_feedback(), pc.compress(pc.codecs.topk(0.25)), pc.all_to_all_avg())
    crew = Scripted(rank, MISSED["abc"[rank]], 0, "misses")
    rounds = pc.rounds(sync, model, crew, every=0.0, new=True, patience=60.0, log=events.append)
    steps = torch.tensor([[1.0, 2.0, 3.0, 4.0]]) * (rank + 1)
    while len(events) < 4:
        if rounds._under_way is None:
            with torch.no_grad():
                model.weight += steps
            before = read_residual()
        rounds.step()
    return [event["event"] for event in events], before, read_residual()


def test_a_worker_that_misses_a_round_keeps_its_error_feedback_residual():
    events, before, after = run(3, miss_a_round, group=False)[1]
    assert events == ["round", "round", "nobody tells who is there", "joined"]
    assert any(before)
    assert after == before


def fail_in_second_round(rank: int, n: int, dies: bool) -> dict[str, Any]:
    """Train three elastic workers, and inject a failure on rank 2 at the end of the second averaging round.

    With `dies`, rank 2 exits before it confirms the round's result to its peers. Otherwise, it sends its confirmation
    but gets a `PeerLostError` in place of the peers' confirmations.
    """

    def fail_confirmation(new: Any, group: pc.Peers) -> None:
        del rounds._confirm_result  # only once
        if dies:
            os._exit(3)
        rounds._confirm_result(new, group)
        raise pc.PeerLostError("planted")

    def record_event(event: dict[str, Any]) -> None:
        events.append(event)
        if event["event"] == "joined":
            assert torch.equal(model.weight, rounds.state["diloco"]["anchor"]["weight"])

    model, events, steps = torch.nn.Linear(2, 1), [], 0
    torch.nn.init.zeros_(model.weight)
    torch.nn.init.zeros_(model.bias)
    crew = Scripted(rank, ["abc", "abc", "ab", "ab"] if dies else ["abc"] * 4, 0, f"fails {dies}")
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, model, crew, every=0.0, new=True, patience=60.0, log=record_event)
    if rank == 2:
        rounds._confirm_result = fail_confirmation
    while len(events) < 4:
        with torch.no_grad():
            model.weight += 1.0 + rank
        rounds.step()
        steps += 1
    counted = sum(event["weight"] for event in events if event["event"] == "round")
    dropped = sum(event.get("dropped", 0.0) for event in events)
    assert counted + dropped + rounds._weight == steps, "work was lost or counted twice"
    return {
        "events": [event["event"] for event in events],
        "dropped": dropped,
        "anchor": rounds.state["diloco"]["anchor"],
    }


def test_surviving_workers_lose_no_steps_when_a_peer_dies_mid_round():
    a, b, _ = run(3, fail_in_second_round, {"dies": True}, group=False, ends={2: 3})
    assert a["events"] == b["events"] == ["round", "failed", "round", "round"]
    assert a["dropped"] == b["dropped"] == 0
    assert torch.equal(a["anchor"]["weight"], b["anchor"]["weight"])


def test_a_worker_that_misses_a_rounds_confirmation_downloads_the_state_from_peers():
    a, b, c = run(3, fail_in_second_round, {"dies": False}, group=False)
    assert a["events"] == b["events"] == ["round"] * 4
    assert c["events"] == ["round", "failed", "joined", "round"]
    assert c["dropped"] > 0, "the others have counted it"
    assert torch.equal(a["anchor"]["weight"], c["anchor"]["weight"])


SPLIT = ("abc", "a bc", "a bc", "abc", "abc")
"""For two rounds, a network partition separates worker a, which completes those rounds alone."""


def train_through_partition(rank: int, n: int) -> list[Any]:
    me = "abc"[rank]
    members = [next(group for group in groups.split() if me in group) for groups in SPLIT]
    sync, model = pc.chain(pc.diloco(1), pc.all_to_all_avg()), torch.nn.Linear(2, 1)
    with torch.no_grad():
        for p in model.parameters():
            p.fill_(0.0)
    events: list[str] = []
    crew = Scripted(rank, members, 0, "parts")
    rounds = pc.rounds(
        sync, model, crew, every=0.0, new=True, patience=60.0, log=lambda event: events.append(event["event"])
    )
    while crew.epoch < len(SPLIT) or rounds._under_way is not None:
        with torch.no_grad():
            for p in model.parameters():
                p.add_(1.0 + rank)
        rounds.step()
        if crew.epoch == len(SPLIT):
            rounds._next = float("inf")
    return [events, rounds.state["step"], float(rounds.state["diloco"]["anchor"]["bias"])]


def test_workers_converge_on_one_state_after_a_network_partition():
    # A partition can leave both sides with the same number of rounds but different parameters.
    a, b, c = run(3, train_through_partition, group=False)
    assert a[0] == ["round"] * 3 + ["joined", "round"]
    assert b[0] == c[0] == ["round"] * 5
    assert a[1:] == b[1:] == c[1:]
    assert a[1] == 5


def resume_from_local_checkpoint(rank: int, n: int) -> tuple[int, bytes]:
    """Resume each worker from a different checkpoint; worker a has a newer one than worker b."""
    sync, model = pc.chain(pc.diloco(1), pc.all_to_all_avg()), torch.nn.Linear(2, 1)
    state = sync.init({name: torch.full_like(p, 3.0 - rank) for name, p in model.named_parameters()})
    saved = {**state, "step": 5 - rank}
    rounds = pc.rounds(
        sync, model, Scripted(rank, ["ab", "ab", "ab"], 0, "returns"), every=0.0, state=saved, patience=60.0
    )
    while rounds.state["step"] < 7:
        rounds.step()
    return rounds.state["step"], b"".join(p.detach().numpy().tobytes() for p in model.parameters())


def test_all_workers_resume_from_the_newest_checkpoint():
    one, other = run(2, resume_from_local_checkpoint, group=False)
    assert one == other == (7, torch.full((3,), 3.0).numpy().tobytes())
