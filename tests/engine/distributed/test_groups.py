"""Tests pipeline calls on process groups, subgroups and device meshes, with one real process per rank."""

from __future__ import annotations

import threading
import time
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import ptcollect as pc
from ptcollect.engine.distributed.engine import describe_transport
from tests.support.checks import RING, SYNC, all_of, assert_group_averages, equal
from tests.support.gathering import at_rank_0
from tests.support.lives import Lives
from tests.support.ranks import on_ranks
from tests.support.tables import make


@on_ranks(2, 3, 4)
def test_subgroups_are_called_by_their_members_only(rank: int, n: int):
    # Setting up a subgroup's private group must involve only its members: pytorch#76446.
    members = [n - 1, 0]
    group = dist.new_group(members)
    if rank in members:
        inputs = [torch.full((5,), float(r + 1)) for r in sorted(members)]
        own_input = inputs[sorted(members).index(rank)]
        for pipeline in (pc.ring_reduce(), pc.gather_avg(root=1), pc.broadcast(root=1), pc.all_reduce()):
            want = pc.simulate(pipeline, inputs).trees[sorted(members).index(rank)]
            equal(pipeline(own_input, group=group), want, f"{pipeline!r} on {members}")
    else:
        with pytest.raises(ValueError, match=all_of("not in the group", "members only")):
            RING(torch.ones(1), group=group)
    assert_group_averages(n)


@on_ranks(3, 4)
def test_overlapping_subgroups_average_correctly_in_either_order(rank: int, n: int):
    pairs = [[left, left + 1] for left in range(n - 1)]
    groups = [dist.new_group(pair) for pair in pairs]
    for turn in (pairs, pairs[::-1]):
        for pair in turn:
            if rank in pair:
                assert_group_averages(2, groups[pairs.index(pair)], pair.index(rank))
    assert_group_averages(n)


@on_ranks(2, 3, 4)
def test_a_group_of_one_sends_nothing(rank: int, n: int):
    groups = [dist.new_group([each]) for each in range(n)]
    with pc.traffic() as sent:
        equal(SYNC({"w": torch.ones(3)}, group=groups[rank]), {"w": torch.full((3,), 2.0)}, "alone")
    assert (sent.bytes, sent.messages, sent.rounds, sent.agreement_bytes) == (0, 0, 0, 0), f"sent {sent}"


@on_ranks(2, 3)
def test_a_one_dimensional_mesh_works_as_a_process_group(rank: int, n: int):
    trees = [make("mixed", r) for r in range(n)]
    for names in (("data",), None):
        mesh = init_device_mesh("cpu", (n,), mesh_dim_names=names)
        equal(SYNC(trees[rank], group=mesh), pc.simulate(SYNC, trees).trees[rank], f"dims {names}")
        equal(SYNC(trees[rank], group=mesh.get_group()), pc.simulate(SYNC, trees).trees[rank], f"dims {names}")
    mesh = init_device_mesh("cpu", (n,), mesh_dim_names=("data",))
    named = pc.chain(pc.bucketize(), pc.ring_reduce(axis="data"))
    equal(named(trees[rank], group=mesh), pc.simulate(named, trees, axes={"data": n}).trees[rank], "by name")


@on_ranks(4)
def test_reducers_along_either_mesh_dim_match_the_simulator(rank: int, n: int):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    trees = [make("mixed", r) for r in range(n)]
    for pipeline in (
        pc.ring_reduce(axis="node"),
        pc.all_to_all_avg(axis="local"),
        pc.all_gather_avg(axis="node"),
        pc.gather_avg(root=1, axis="local"),
        pc.broadcast(root=1, axis="node"),
        pc.chain(pc.bucketize(64), pc.ring_reduce(axis="local"), pc.compress("bf16"), pc.ring_reduce(axis="node")),
    ):
        simulation = pc.simulate(pipeline, trees, axes={"node": 2, "local": 2})
        with pc.traffic() as sent:
            got = pipeline(trees[rank], group=mesh)
        equal(got, simulation.trees[rank], repr(pipeline))
        assert sent.bytes == simulation.bytes[rank], f"{sent.bytes} bytes, simulated {simulation.bytes[rank]}"
        assert sent.agreement_bytes == simulation.agreement_bytes[rank], "agreement bytes"
    by_row = pc.all_reduce(axis="local")(torch.tensor([10.0**rank]), group=mesh)
    assert by_row.item() == (5.5 if rank < 2 else 550.0), f"row mean {by_row}"
    with pytest.raises(pc.TreeMismatchError, match=all_of("'w'", "(1,)", "(2,)", "global rank 3")):
        pc.ring_reduce(axis="local")({"w": torch.ones(2 if rank == 3 else 1)}, group=mesh)
    equal(pc.ring_reduce(axis="node")(torch.ones(2), group=mesh), torch.ones(2), "after the error")


@on_ranks(4)
def test_hierarchical_compression_on_a_mesh_matches_the_simulator(rank: int, n: int):
    axes = {"node": 2, "local": 2}
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    stochastic, feedback = pc.codecs.int8(stochastic=True), pc.error_feedback()
    for pipeline in (
        pc.chain(feedback, pc.bucketize(64), pc.shard("local"), pc.compress("int8"), pc.ring_reduce(axis="node")),
        pc.chain(feedback, pc.compress(stochastic), pc.shard("node"), pc.all_to_all_avg(axis="local")),
        pc.chain(feedback, pc.compress("bf16"), pc.shard("local"), pc.compress("sign"), pc.ring_reduce(axis="node")),
    ):
        state, states = pipeline.init(make("mixed", rank)), None
        for step in range(2):
            trees = [make("mixed", r + n * step) for r in range(n)]
            simulation = at_rank_0(partial(pc.simulate, pipeline, trees, states, axes=axes))
            with pc.traffic() as sent:
                tree, state = pipeline.update(trees[rank], state, group=mesh)
            states = simulation.states
            equal(tree, simulation.trees[rank], f"{pipeline!r}, step {step}")
            equal(state["error_feedback"], states[rank]["error_feedback"], f"{pipeline!r}, state of step {step}")
            for count in ("bytes", "messages", "rounds", "agreement_bytes"):
                want = getattr(simulation, count)[rank]
                assert getattr(sent, count) == want, f"{pipeline!r}: {getattr(sent, count)} {count}, simulated {want}"
    with pytest.raises(pc.PipelineError, match=all_of("shard", "'lokal'", "'node', 'local'")):
        pc.chain(pc.shard("lokal"), pc.ring_reduce(axis="node"))(torch.ones(2), group=mesh)
    with pytest.raises(pc.PipelineError, match=all_of('shard("local")', "one dim", "init_device_mesh")):
        pc.chain(pc.shard("local"), pc.ring_reduce(axis="node"))(torch.ones(2))
    assert_group_averages(n)


@on_ranks(4)
def test_a_two_dimensional_mesh_requires_a_valid_axis(rank: int, n: int):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    for _ in range(3):
        with pytest.raises(pc.PipelineError, match=all_of("ring_reduce", "'node', 'local'", "axis='node'")):
            RING(torch.ones(1), group=mesh)
        with pytest.raises(pc.PipelineError, match=all_of("ring_reduce", "'lokal'", "'node', 'local'")):
            pc.ring_reduce(axis="lokal")(torch.ones(1), group=mesh)
    equal(pc.ring_reduce(axis="node")(torch.ones(2), group=mesh), torch.ones(2), "after the errors")


@on_ranks(4)
def test_a_submesh_gives_the_same_result_as_the_mesh_with_an_axis(rank: int, n: int):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
    inputs = [torch.full((3,), 10.0**r) for r in range(n)]
    for axis in ("node", "local"):
        want = pc.simulate(pc.ring_reduce(axis=axis), inputs, axes={"node": 2, "local": 2}).trees[rank]
        for _ in range(2):
            equal(pc.ring_reduce(axis=axis)(inputs[rank], group=mesh), want, f"axis={axis!r}")
            equal(RING(inputs[rank], group=mesh[axis]), want, f"mesh[{axis!r}]")
            equal(RING(inputs[rank], group=mesh.get_group(axis)), want, f"mesh.get_group({axis!r})")


@pytest.mark.usefixtures("_both_transports")
@on_ranks(2, 3)
def test_a_group_can_be_destroyed_and_made_again(rank: int, n: int):
    lives, threads, transports = Lives(), [], set()
    for turn in range(3):
        with pytest.raises(pc.PipelineError, match=all_of("init_process_group")):
            RING([torch.ones(1)])
        lives.begin()
        time.sleep(0.1 * (rank == turn))  # the other ranks first see this rank's stale store entries
        assert_group_averages(n)
        equal(SYNC.start([torch.ones(4)]).wait()[0], [torch.full((4,), 2.0)], "again")
        transports.add(describe_transport(None))
        dist.destroy_process_group()
        threads.append(threading.active_count())
    assert len(transports) == 1, "old entries have caused a fallback"
    for _ in range(100):
        time.sleep(0.05 * (threading.active_count() > threads[0]))
    assert threading.active_count() <= threads[0], "threads of groups that were destroyed are left"


@on_ranks(4)
def test_groups_can_be_created_while_an_async_call_is_connecting(rank: int, n: int):
    # Both use the store, so a blocking wait in one must not keep the other from publishing keys that peers need.
    for turn in range(4):
        group = dist.new_group(list(range(n)))
        time.sleep(0.02 * ((rank + turn) % n))
        pending = pc.ring_reduce().start(torch.tensor([float(10**rank)]), group=group)
        init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "local"))
        assert pending.wait()[0].item() == 277.75
