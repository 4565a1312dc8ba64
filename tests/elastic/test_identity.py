"""Tests that a worker from another run, pipeline or model cannot overwrite an elastic run's model by joining."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest
import torch

import ptcollect as pc
from ptcollect.elastic.crew import newest
from ptcollect.elastic.identity import Identity
from tests.elastic.cluster import MEAN, list_events, make_layer
from tests.elastic.test_handover import save

OURS, THEIRS = "o-s-f", "p-s-f"
RUNNING = Identity(id="a", since=100.0, trained=True)
SAVED = Identity(id="b", trained=True)


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        pytest.param((1, replace(RUNNING, trained=False)), (50, SAVED), id="another run's checkpoint"),
        pytest.param((5, RUNNING), (50, Identity(id="b", since=200.0, trained=True)), id="a younger run"),
        pytest.param((5, RUNNING), (50, Identity(id="b", since=1.0)), id="an untrained run"),
        pytest.param((5, SAVED), (0, Identity()), id="fresh processes"),
        pytest.param((0, Identity()), (-1, Identity(model="x")), id="joiners"),
        pytest.param((9, replace(SAVED, id="a")), (5, RUNNING), id="an older checkpoint of the same run"),
        pytest.param((5, RUNNING), (9, replace(SAVED, id="a", pipeline="x")), id="the same run, another pipeline"),
        pytest.param((5, replace(SAVED, name="x")), (9, Identity("c", "x", since=1.0)), id="a named run from scratch"),
        pytest.param(
            (5, replace(SAVED, name="x", origin=OURS)),
            (1, Identity("c", "x", since=1.0, origin=THEIRS)),
            id="a named run from other weights",
        ),
    ],
)
def test_workers_select_the_highest_priority_training_state_even_if_most_hold_another(winner, loser):
    states = [(rounds, identity.encode()) for rounds, identity in (winner, loser, loser)]
    assert {newest(order) for order in itertools.permutations(states)} == {states[0]}


def test_a_worker_from_another_run_may_join_only_if_it_has_not_trained():
    assert Identity(id="b", since=200.0).find_conflict(RUNNING) is None
    conflict = Identity(id="b", since=200.0, trained=True).find_conflict(RUNNING)
    assert "run b, but the other workers belong to run a" in conflict


@pytest.mark.parametrize(
    ("name", "their_name", "their_origin", "conflict"),
    [
        ("", "", OURS, None),
        ("x", "x", OURS, None),
        ("x", "x", "", None),
        ("", "", THEIRS, "other initial weights"),
        ("x", "x", THEIRS, "other initial weights"),
        ("", "x", OURS, "or pass run='x'"),
        ("x", "", OURS, "belongs to run 'x'"),
        ("x", "y", OURS, "belongs to run 'x'"),
        ("", "", "", "no record of its initial weights"),
    ],
)
def test_a_new_job_joins_only_a_run_with_its_name_and_origin(name, their_name, their_origin, conflict):
    running = replace(RUNNING, name=their_name, origin=their_origin)
    for job in (Identity(name=name, origin=OURS), Identity("b", name, since=200.0, origin=OURS)):
        found = job.find_conflict(running)
        assert conflict in found if conflict else found is None
    assert Identity().find_conflict(running) is None  # without new=True


def test_a_resumed_run_admits_new_workers_by_its_initial_weights(cluster):
    first = cluster.add(make_layer(1.0))
    cluster.train_round(2.0)
    cluster.members.pop().rounds.close()
    cluster.add(make_layer(3.0), state=save(first.rounds))
    with pytest.raises(pc.PipelineError, match="other initial weights"):
        cluster.add(make_layer(3.0), new=True)
    cluster.add(make_layer(1.0), new=True)
    assert cluster.train_round(0.0, 2.0) == [4.0, 4.0]


def test_a_new_job_with_another_frozen_base_is_refused(cluster):
    def make_model(base, dtype=None):
        model = make_layer(1.0)
        model.base = torch.nn.Parameter(torch.full((3,), base, dtype=dtype), requires_grad=False)
        return model

    cluster.add(make_model(2.0))
    with pytest.raises(pc.PipelineError, match="other initial weights"):
        cluster.add(make_model(5.0), new=True)
    cluster.add(make_model(2.0), new=True)
    cluster.add(make_model(2.0, torch.bfloat16), new=True)


def test_incompatible_workers_are_rejected_and_logged_and_the_run_continues(cluster, caplog):
    member = cluster.add(make_layer(1.0), run="ours")
    theirs = MEAN.init(make_layer(-5.0)) | {"step": 10**6}
    strangers = [
        ("belongs to run unknown, but the other workers belong to run 'ours'", make_layer(), MEAN, {"state": theirs}),
        ("belongs to run 'theirs'", make_layer(), MEAN, {"run": "theirs", "new": True}),
        ("has new=True and no name", make_layer(1.0), MEAN, {"new": True}),
        ("other initial weights.* drop new=True", make_layer(7.0), MEAN, {"run": "ours", "new": True}),
        ("a different pipeline", make_layer(), pc.recipes.diloco(1), {"new": True}),
        (r"'weight' is \(4, 6\) torch.float32 here and \(4, 4\)", make_layer(width=6), MEAN, {}),
        ("torch.bfloat16 here", make_layer().bfloat16(), MEAN, {}),
    ]
    for number, (message, model, pipeline, options) in enumerate(strangers):
        with pytest.raises(pc.PipelineError, match=message):
            cluster.add(model, pipeline, crew={"name": f"stranger{number}"}, **options)
        assert f"stranger{number}" in caplog.text
    late = cluster.add(make_layer(1.0), new=True, run="ours")
    assert cluster.train_round(1.0, 3.0) == [3.0, 3.0]
    assert late.rounds.state["run"] == member.rounds.state["run"]
    assert not list_events(member, "failed")
