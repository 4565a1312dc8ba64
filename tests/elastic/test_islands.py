"""Tests `pc.rounds` among islands (replica groups) of two ranks, which use DDP, `sync_grads` or FSDP2 internally."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import StageStates
from ptcollect.stages.comm.context import Context
from ptcollect.stages.pipeline import Pipeline
from tests.elastic.scripted_crew import Scripted
from tests.elastic.test_reachability import build_nat
from tests.support.platforms import needs_loopback_aliases
from tests.support.ranks import on_ranks, run

MEMBERS = ("a", "ab", "ab", "ab", "ab", "ab")
"""Island b joins in the second round, and can average in the third."""
BREAKS = 3
"""The number of rounds after which one rank of island b fails."""
broken: list[int] = []
RATE = 2.0**-6


@dataclass(frozen=True, repr=False)
class Breaks(Pipeline):
    """An identity pipeline that raises `PeerLostError` once, at step `BREAKS`, on the rank where `broken` is set."""

    async def apply(self, tree: Leaves, state: StageStates, comm: Context) -> tuple[Leaves, StageStates]:
        if comm.step == BREAKS and broken:
            broken.clear()
            raise pc.PeerLostError("planted")
        return tree, state


class Line(nn.Module):
    """A model whose loss is linear in its parameters, so that each step's update is known in advance."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Parameter(torch.ones(3, 2))  # an odd number of rows: FSDP2 shards them unevenly
        self.second = nn.Parameter(torch.ones(4))

    def forward(self, x: Tensor) -> Tensor:
        return x * (self.first.sum() + self.second.sum())


def init_island_group(rank: int, n: int, name: str) -> tuple[int, int]:
    """Create a default process group of only this replica group's two ranks, as with one torchrun per machine.

    Returns:
        The index of the island, and the rank within it. If `n` is odd, the last rank gets no process group.
    """
    island, me = divmod(rank, 2)
    if rank < n - n % 2:
        store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False)
        dist.init_process_group("gloo", store=dist.PrefixStore(f"{name} {island}", store), rank=me, world_size=2)
    return island, me


def train_five_rounds(rank: int, n: int, way: str) -> dict[str, Any]:
    """Train for five rounds; return the logged events, the global parameters by round, and the step counts."""
    island, me = init_island_group(rank, n, way)
    model: nn.Module = Line()
    group = dist.group.WORLD if dist.is_initialized() else None
    if way == "ddp" and group is not None:
        model = DistributedDataParallel(model)
    elif way == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    broken[:] = [1] * (rank == (3 if way == "fsdp" else 2))
    events: list[dict[str, Any]] = []
    sync = pc.chain(Breaks(), pc.diloco(1, outer=pc.sgd(1.0)), pc.bucketize(), pc.all_to_all_avg())
    crew = Scripted(island, MEMBERS, island, f"{way} {n}")
    rounds = pc.rounds(sync, model, crew, every=0.0, island=group, new=island == 0, log=events.append, patience=60.0)
    optimizer, anchors_by_round, steps = torch.optim.SGD(model.parameters(), lr=RATE), {}, 0
    while True:
        if group is not None:
            whole = [(p.full_tensor() if way == "fsdp" else p).tolist() for p in model.parameters()]
            both: list[Any] = [None, None]
            dist.all_gather_object(both, whole)
            assert both[0] == both[1], "replicas differ"
        anchor = rounds.state["diloco"]["anchor"].values()
        anchors_by_round[rounds.state["step"]] = [x for each in anchor for x in each.flatten().tolist()]
        if rounds.state["step"] == 5:
            break
        optimizer.zero_grad()
        model(torch.tensor(1.0 + rank)).backward()
        if way == "sync_grads":
            pc.sync_grads(pc.ring_reduce(), model)
        optimizer.step()
        rounds.step(weight=1.0 + me)
        steps += 1
        time.sleep(0.05)  # leave the cores to the ranks that a round waits for
    return {"told": events, "places": anchors_by_round, "steps": steps, "left": rounds._weight}


def compute_expected_parameters(rounds: list[dict[int, float]], moves: list[float]) -> dict[int, float]:
    """Return the expected parameter value after each round.

    `rounds` has each island's averaging weight by round, and `moves` its parameter update per unit of weight.
    """
    value, values = 1.0, {}
    for number in range(1, 6):
        weights = [each.get(number, 0.0) for each in rounds]
        weighted_update = sum(weight * weight * move for weight, move in zip(weights, moves, strict=True))
        value += weighted_update / max(sum(weights), 1e-9)
        values[number] = value
    return values


@pytest.mark.parametrize(("way", "n"), [("ddp", 4), ("sync_grads", 4), ("fsdp", 4), ("ddp", 3)])
def test_rounds_compute_the_weighted_mean_of_the_replica_groups_updates(way, n):
    ranks = run(n, train_five_rounds, {"way": way}, group=False)
    a, b = ranks[0], ranks[2]
    for island, step_weight in ((ranks[:2], 3), (ranks[2:], 3 if n == 4 else 1)):
        merged = sum(event["weight"] for event in island[0]["told"] if event["event"] == "round")
        left = sum(each["left"] for each in island)
        assert merged + left == step_weight * island[0]["steps"], "work was lost or counted twice"
    weights = [{e["round"]: e["weight"] for e in each["told"] if e["event"] == "round"} for each in (a, b)]
    # The islands' mean gradients are 1.5 and 3.5, in steps of weight 3. A single rank has gradient 3 and weight 1.
    expected = compute_expected_parameters(weights, [-RATE * 1.5 / 3, -RATE * (3.5 / 3 if n == 4 else 3.0)])
    for each in ranks:
        for number, place in each["places"].items():
            # The busier the machine, the more steps in a round, and float32 rounds larger numbers more.
            assert place == pytest.approx([expected[number]] * len(place), abs=1e-5, rel=1e-6)
    assert [event["event"] for event in a["told"]] == ["round"] * 3 + ["failed"] + ["round"] * 2
    assert [event["event"] for event in b["told"]] == ["joined", "round", "failed", "round", "round"]
    assert len(a["places"][5]) == (6 if way == "fsdp" else 10)


def join_with_different_sharding(rank: int, n: int) -> str:
    island, _ = init_island_group(rank, n, "shards")
    model: nn.Module = Line()
    if island == 0:
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    crew = Scripted(island, ["ab"] * 3, 0, "shards")
    sync, group = pc.chain(pc.diloco(1), pc.all_to_all_avg()), dist.group.WORLD if dist.is_initialized() else None
    try:
        rounds = pc.rounds(sync, model, crew, every=0.0, island=group, new=True, patience=60.0)
    except pc.PipelineError as error:
        return str(error)
    return f"{rounds.state['step']} rounds"


def test_a_replica_group_with_different_sharding_raises():
    one, other, alone = run(3, join_with_different_sharding, group=False)
    assert one == other == "1 rounds"
    assert "splits the model into 1 shards, but the others into 2" in alone


def start_with_one_different_shard(rank: int, n: int) -> str:
    island, _ = init_island_group(rank, n, "origin")
    fully_shard(model := Line(), mesh=init_device_mesh("cpu", (2,)))
    model.second.detach().to_local().add_(rank == 3)
    sync, crew = pc.chain(pc.diloco(1), pc.all_to_all_avg()), Scripted(island, ["ab"] * 3, 0, "origin")
    try:
        pc.rounds(sync, model, crew, every=0.0, island=dist.group.WORLD, new=True, patience=60.0)
    except pc.PipelineError as error:
        return str(error)
    return "started"


def test_of_two_new_islands_that_differ_in_one_shard_one_raises():
    messages = sorted(run(4, start_with_one_different_shard, group=False))
    assert all("other initial weights" in message for message in messages[:2])
    assert messages[2:] == ["started"] * 2


def train_while_a_rank_dies(rank: int, n: int) -> Any:
    island, _ = init_island_group(rank, n, "loses")
    events: list[dict[str, Any]] = []
    crew = Scripted(island, ["ab", "ab", "a", "a"], 0, "loses")
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(
        sync, Line(), crew, every=0.0, island=dist.group.WORLD, new=True, log=events.append, patience=60.0
    )
    try:
        while rounds.state["step"] < 4:
            if rank == 3 and rounds.state["step"] == 2:
                os._exit(3)
            rounds.step()
    except pc.PeerLostError as error:
        return str(error)
    return [event.get("peers") for event in events]


def test_a_replica_group_that_loses_a_rank_raises_and_other_groups_continue():
    one, other, left, _ = run(4, train_while_a_rank_dies, group=False, ends={3: 3})
    assert one == other == [2, 2, 1, 1]
    assert "all_reduce" in left


@on_ranks(2)
def test_rounds_requires_the_island_argument_in_a_multi_rank_process_group(rank: int, n: int):
    with pytest.raises(pc.PipelineError, match=r"one of 2 ranks in torch.distributed, .*; pass island="):
        pc.rounds(pc.chain(pc.diloco(1), pc.ring_reduce()), Line(), None)  # type: ignore[arg-type]


def diverge_in_one_shard(rank: int, n: int, address: str) -> tuple[list[bool], bool]:
    island, _ = init_island_group(rank, n, "diverges")
    model, events = Line(), []
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    sync, shard = pc.chain(pc.diloco(1, outer=pc.sgd(1.0)), pc.ring_reduce()), model.second.detach().to_local()
    options = {"every": 0.0, "island": dist.group.WORLD, "offload": True, "log": events.append}
    rounds = pc.rounds(sync, model, pc.lighthouse(address, token="sesame"), new=island == 0, **options)
    while events[-1].get("peers") != 2 or events[-1]["event"] != "round":
        rounds.step()
    shard += 1e9 if rank == 3 else 2.0
    events.clear()
    while not events:
        rounds.step()
    rounds.close()
    return [event["reset"] for event in events if event["event"] == "left out"], shard.tolist() == [3.0, 3.0]


def test_divergence_in_one_shard_resets_the_whole_replica_group(cluster):
    ranks = run(4, diverge_in_one_shard, {"address": cluster.address}, group=False)
    assert ranks == [([False], True)] * 2 + [([True], True)] * 2


def join_through_forwarded_ports(rank: int, n: int, address: str) -> tuple[list[bool], list[float]]:
    island, _ = init_island_group(rank, n, "forwarded")
    model, events = Line(), []
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    shard = model.second.detach().to_local().fill_(rank)
    with ExitStack() as stack:
        options, relays = build_nat(stack)
        crew, sync = pc.lighthouse(address, name="ab"[island], **options), pc.chain(pc.diloco(1), pc.ring_reduce())
        rounds = pc.rounds(sync, model, crew, every=0.0, island=dist.group.WORLD, new=island == 0, log=events.append)
        while sum(event["event"] == "round" and event["peers"] == 2 for event in events) < 2:
            rounds.step()
        rounds.close()
    return [bool(relay.streams) for relay in relays], shard.tolist()


@needs_loopback_aliases
def test_each_rank_of_a_sharded_replica_group_advertises_its_own_ports(cluster):
    ranks = run(4, join_through_forwarded_ports, {"address": cluster.address}, group=False)
    assert [used for used, _ in ranks[:2]] == [[True, True, True], [False, True, True]]
    assert [shard for _, shard in ranks] == [[0.0, 0.0], [1.0, 1.0]] * 2
