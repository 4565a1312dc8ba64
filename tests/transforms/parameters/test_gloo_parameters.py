"""Test that gossip and parameter averaging on real ranks match the simulator, and that local steps never block."""

from __future__ import annotations

import copy
import io
import os
import signal
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

import ptcollect as pc
from tests.support import oracle
from tests.support.gathering import at_rank_0
from tests.support.gossip_table import mixed_tree, pipelines, same_states, tree
from tests.support.platforms import KILLED
from tests.support.ranks import on_ranks

PIPELINES = {
    "local": pc.chain(pc.local_sgd(2), pc.bucketize(100), pc.ring_reduce()),
    "post-local": pc.chain(pc.post_local_sgd(2, every=3), pc.all_to_all_avg()),
    "diloco": pc.chain(pc.diloco(3), pc.error_feedback(), pc.bucketize(), pc.compress("int8"), pc.ring_reduce()),
    "streaming": pc.chain(pc.streaming_diloco(4, fragments=2, delay=1, alpha=0.5), pc.auto_reduce()),
    "low rank": pc.chain(pc.diloco(2, outer=pc.sgd()), pc.error_feedback(), pc.low_rank(2), pc.ring_reduce()),
    "noloco": pc.chain(pc.diloco(2, outer=pc.sgd(0.7, momentum=0.5)), pc.gossip_avg("random_matching")),
    "gossip": pc.chain(pc.diloco(2), pc.gossip_avg("one_peer_exponential")),
}


def take_local_step(params: dict[str, Tensor], rank: int, step: int) -> dict[str, Tensor]:
    """Return `params` plus a random update that differs by rank, so that ranks drift apart between syncs."""
    return {path: p + 0.1 * g for (path, p), g in zip(params.items(), tree(rank, seed=str(step)).values(), strict=True)}


@on_ranks(2, 3, 4)
def test_parameter_averaging_on_real_ranks_matches_the_simulator(rank: int, n: int):
    complaints: list[str] = []
    for name, pipeline in list(PIPELINES.items())[n - 2 :: 3]:  # each on one number of ranks
        state, states = pipeline.init(tree(0)), [pipeline.init(tree(0)) for _ in range(n)]
        params, trees = tree(0), [tree(0) for _ in range(n)]
        for step in range(7):
            with pc.traffic() as traffic:
                params, state = pipeline.update(take_local_step(params, rank, step), state)
            moved = [take_local_step(each, r, step) for r, each in enumerate(trees)]
            right = at_rank_0(
                lambda pipeline=pipeline, moved=moved, states=states: pc.simulate(pipeline, moved, states)
            )
            trees, states = right.trees, right.states
            sent = traffic.bytes, traffic.messages, traffic.rounds, traffic.agreement_bytes
            expected = (right.bytes, right.messages, right.rounds, right.agreement_bytes)
            for what, equal in (
                ("the tree", oracle.same_bits(params, trees[rank])),
                ("the state", same_states([state], [states[rank]])),
                ("the traffic", pipeline.prefetches or sent == tuple(counts[rank] for counts in expected)),
                ("silence", pipeline.prefetches or not pipeline.quiet(step) or not any(sent)),
            ):
                complaints.extend([f"{name}, step {step}: {what} is another than in the simulator"] * (not equal))
    assert not complaints, complaints


STREAMING = {
    "one on its way": pc.chain(pc.streaming_diloco(4, fragments=2, delay=1, alpha=0.5), pc.auto_reduce()),
    "several": pc.chain(
        pc.streaming_diloco(4, fragments=4, delay=3),
        pc.error_feedback(),
        pc.bucketize(),
        pc.compress("int8"),
        pc.ring_reduce(),
    ),
}


@on_ranks(2, 3, name=STREAMING)
def test_streaming_diloco_matches_the_simulator_and_resumes_with_fragments_in_flight(rank: int, n: int, name: str):
    # The state records the fragments in flight, so an interrupted run resumes bitwise exactly.
    pipeline = STREAMING[name]
    trees, states = [tree(0) for _ in range(n)], [pipeline.init(tree(0)) for _ in range(n)]
    expected = [0, 0, 0]
    for step in range(13):
        right = pc.simulate(pipeline, [take_local_step(each, r, step) for r, each in enumerate(trees)], states)
        trees, states = right.trees, right.states
        sent = right.bytes[rank], right.messages[rank], right.rounds[rank]
        expected = [a + b for a, b in zip(expected, sent, strict=True)]
    for way, cut in (("whole", None), ("copied", 5), ("saved", 5), ("saved", 6)):
        params, state, group = tree(0), pipeline.init(tree(0)), dist.new_group()
        with pc.traffic() as traffic:
            for step in range(13):
                if step == cut and way == "copied":  # the copy still refers to the fragments in flight
                    state = copy.deepcopy(state)
                elif step == cut:
                    saved = io.BytesIO()
                    torch.save(state, saved)
                    saved.seek(0)
                    state, group = torch.load(saved, weights_only=True), dist.new_group()
                params, state = pipeline.update(take_local_step(params, rank, step), state, group=group)
        assert oracle.same_bits(params, trees[rank]), f"{way} at {cut}"
        assert same_states([state], [states[rank]]), f"{way} at {cut}"
        if way != "saved" and name == "one on its way":  # and none after the last step
            assert [traffic.bytes, traffic.messages, traffic.rounds] == expected


@on_ranks(3, ends={2: KILLED})
def test_peer_death_during_a_streaming_diloco_sync_raises_and_leaves_the_state_unchanged(rank: int, n: int):
    # The surviving ranks send their fragment at step 1, and need the result at step 3.
    pipeline = pc.chain(pc.streaming_diloco(4, fragments=2, delay=2), pc.all_to_all_avg())
    params, state = tree(0), pipeline.init(tree(0))
    pc.all_to_all_avg()(params)  # connect first, because a rank that never connected might only be late
    if rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    for step in range(3):
        params, state = pipeline.update(take_local_step(params, rank, step), state)
    before = copy.deepcopy([params, state])
    with pytest.raises(pc.PeerLostError, match="rank"):
        pipeline.update(params, state)
    assert same_states([params, state], before)


@on_ranks(2, 3, name=STREAMING)
def test_rolling_back_the_state_on_only_one_rank_raises(rank: int, n: int, name: str):
    pipeline, saved = STREAMING[name], None
    params, state = tree(0), pipeline.init(tree(0))
    for step in range(9):
        saved = state if step == 6 else saved
        params, state = pipeline.update(take_local_step(params, rank, step), state)
    state = saved if rank == 1 else state
    with pytest.raises(pc.TreeMismatchError, match="rank 1"):  # noqa: PT012  (at the next round)
        for step in range(9, 20):
            params, state = pipeline.update(take_local_step(params, rank, step), state)


@on_ranks(2)
def test_nan_in_streaming_diloco_propagates_to_all_ranks_and_leaves_the_state_unchanged(rank: int, n: int):
    pipeline = STREAMING["one on its way"]
    trees, states, state = [tree(0)] * n, [pipeline.init(tree(0))] * n, pipeline.init(tree(0))
    for step in range(5):  # sent at step 1, used at step 2
        given = [take_local_step(each, r, step) for r, each in enumerate(trees)]
        if step == 1:
            given[1] = {path: leaf * torch.nan for path, leaf in given[1].items()}
        run, before = pc.simulate(pipeline, given, states), state
        params, state = pipeline.update(given[rank], state)
        states = run.states
        assert same_states([state], [states[rank]]), step
        if step == 2:
            assert all(bool(leaf.isnan().all()) for leaf in params.values())
            assert same_states([{**state, "step": before["step"]}], [before])


@on_ranks(2)
def test_unfreezing_a_layer_during_a_streaming_diloco_sync_matches_the_simulator(rank: int, n: int):
    sync = pc.chain(
        pc.streaming_diloco(2, fragments=2, delay=1), pc.error_feedback(), pc.compress("int8"), pc.ring_reduce()
    )
    trees = [{"a": torch.zeros(3)} for _ in range(n)]
    states, state = [sync.init(tree) for tree in trees], sync.init(trees[rank])
    for step in range(6):
        if step == 2:  # "a" was sent in the last step
            trees = [{**tree, "b": torch.ones(5)} for tree in trees]
            states, state = [sync.init(trees[0], each) for each in states], sync.init(trees[0], state)
        moved = [{path: leaf + 0.3**step * (r + 1) for path, leaf in tree.items()} for r, tree in enumerate(trees)]
        run = pc.simulate(sync, moved, states)
        params, state = sync.update(moved[rank], state)
        trees, states = run.trees, run.states
        assert oracle.same_bits(params, trees[rank]), step
        assert same_states([state], [states[rank]]), step


@on_ranks(3)
def test_ranks_with_mismatched_step_counts_raise(rank: int, n: int):
    pipeline = pc.chain(pc.diloco(3), pc.ring_reduce())
    model: Any = torch.nn.Linear(2, 1)
    with torch.no_grad():
        for p in model.parameters():
            p.fill_(1.0)
    state = pc.sync_params(pipeline, model, pc.sync_params(pipeline, model, None))
    if rank == 0:  # rank 0 makes its third call before the loop, and the other ranks make theirs inside it
        state = pc.sync_params(pipeline, model, state)
    for _ in range(1 if rank == 0 else 2):
        failure = None
        try:
            state = pc.sync_params(pipeline, model, state)
        except pc.TreeMismatchError as error:
            failure = error
    # All ranks have now made the same number of calls, so they synchronize at step 2 without an error.
    assert failure is None, failure
    assert state["step"] == 3
    ahead = {**state, "step": 5 if rank == 0 else 8}  # both are steps at which something is sent
    with pytest.raises(pc.TreeMismatchError, match="ranks called with different steps"):
        pc.sync_params(pipeline, model, ahead)


@on_ranks(2, 3, 4)
def test_gossip_on_real_ranks_matches_the_simulator_for_every_topology(rank: int, n: int):
    complaints: list[str] = []  # a rank that stops leaves the others waiting
    for name, pipeline in list(pipelines(n).items())[n - 2 :: 3]:  # each on one number of ranks
        trees = [{path: mixed_tree(each)[path] for path in ("w", "half", "count")} for each in range(n)]
        params, state, states = trees[rank], pipeline.init(trees[rank]), None
        for step in range(3):
            with pc.traffic() as traffic:
                params, state = pipeline.update(params, state)
            right = pc.simulate(pipeline, trees, states, check="off")
            trees, states = right.trees, right.states
            sent = traffic.bytes, traffic.messages, traffic.rounds
            for what, equal in (
                ("the tree", oracle.same_bits(params, trees[rank])),
                ("the state", same_states([state], [states[rank]])),
                ("the traffic", sent == (right.bytes[rank], right.messages[rank], right.rounds[rank])),
            ):
                complaints.extend([f"{name}, step {step}: {what} is another than in the simulator"] * (not equal))
    assert not complaints, complaints


@on_ranks(3)
def test_parameters_are_gossiped_in_place(rank: int, n: int):
    model = torch.nn.Linear(2, 1, bias=False)
    with torch.no_grad():
        model.weight.fill_(float(rank))
    state = None
    for _ in range(3):
        state = pc.sync_params(pc.gossip_avg("base_k"), model, state)
    assert state == {"step": 3}
    torch.testing.assert_close(model.weight, torch.ones(1, 2), rtol=0, atol=1e-6)


@on_ranks(2)
def test_rank_local_experts_may_start_diloco_with_different_weights(rank: int, n: int):
    module = torch.nn.ModuleDict({"experts": torch.nn.Linear(2, 1), "router": torch.nn.Linear(2, 2)})
    with torch.no_grad():
        for name, p in module.named_parameters():
            p.fill_(float(rank) if name.startswith("experts") else 3.0)
    sync = pc.chain(pc.diloco(1, outer=pc.sgd(1.0)), pc.partition({"experts.*": pc.chain(), "*": pc.ring_reduce()}))
    state = pc.sync_params(sync, module, None)
    with torch.no_grad():
        for p in module.parameters():
            p.add_(1.0 + rank)
    pc.sync_params(sync, module, state)
    assert module["router"].weight[0, 0].item() == 4.5
    assert module["experts"].weight[0, 0].item() == 1.0 + 2 * rank
