"""Rounds among islands: each of two ranks that train one model by DDP, `sync_grads` or FSDP2."""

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
"""In the round after so many, one rank of island b fails."""
broken: list[int] = []
RATE = 2.0**-6


@dataclass(frozen=True, repr=False)
class Breaks(Pipeline):
    """Leaves the tree as it is, and fails once, on the second rank or the one that speaks for it."""

    async def apply(self, tree: Leaves, state: StageStates, comm: Context) -> tuple[Leaves, StageStates]:
        if comm.step == BREAKS and broken:
            broken.clear()
            raise pc.PeerLostError("planted")
        return tree, state


class Line(nn.Module):
    """Its loss has the same gradient wherever the parameters are, so that what a step moves them by is known."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Parameter(torch.ones(3, 2))  # an odd number of rows: FSDP2 shards them unevenly
        self.second = nn.Parameter(torch.ones(4))

    def forward(self, x: Tensor) -> Tensor:
        return x * (self.first.sum() + self.second.sum())


def joined_world(rank: int, n: int, name: str) -> tuple[int, int]:
    """Have torch.distributed know only the two ranks of this island, as where each machine has a torchrun of its own.

    Returns:
        Which island this is, and the rank in it; the last of an odd number of ranks is alone.
    """
    island, me = divmod(rank, 2)
    if rank < n - n % 2:
        store = dist.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False)
        dist.init_process_group("gloo", store=dist.PrefixStore(f"{name} {island}", store), rank=me, world_size=2)
    return island, me


def trains(rank: int, n: int, way: str) -> dict[str, Any]:
    """For five rounds; returns what it was told, and where each round ended."""
    island, me = joined_world(rank, n, way)
    model: nn.Module = Line()
    group = dist.group.WORLD if dist.is_initialized() else None
    if way == "ddp" and group is not None:
        model = DistributedDataParallel(model)
    elif way == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    broken[:] = [1] * (rank == (3 if way == "fsdp" else 2))
    told: list[dict[str, Any]] = []
    sync = pc.chain(Breaks(), pc.diloco(1, outer=pc.sgd(1.0)), pc.bucketize(), pc.all_to_all_avg())
    crew = Scripted(island, MEMBERS, island, f"{way} {n}")
    rounds = pc.rounds(sync, model, crew, every=0.0, island=group, new=island == 0, log=told.append, patience=60.0)
    optimiser, places, steps = torch.optim.SGD(model.parameters(), lr=RATE), {}, 0
    while True:
        if group is not None:
            whole = [(p.full_tensor() if way == "fsdp" else p).tolist() for p in model.parameters()]
            both: list[Any] = [None, None]
            dist.all_gather_object(both, whole)
            assert both[0] == both[1], "replicas differ"
        anchor = rounds.state["diloco"]["anchor"].values()
        places[rounds.state["step"]] = [x for each in anchor for x in each.flatten().tolist()]
        if rounds.state["step"] == 5:
            break
        optimiser.zero_grad()
        model(torch.tensor(1.0 + rank)).backward()
        if way == "sync_grads":
            pc.sync_grads(pc.ring_reduce(), model)
        optimiser.step()
        rounds.step(weight=1.0 + me)
        steps += 1
        time.sleep(0.05)  # leave the cores to the ranks that a round waits for
    return {"told": told, "places": places, "steps": steps, "left": rounds._weight}


def ended(rounds: list[dict[int, float]], moves: list[float]) -> dict[int, float]:
    """Where the rounds end, from the weights of the islands in each and what a step with weight 1 moves them by."""
    place, places = 1.0, {}
    for number in range(1, 6):
        weights = [each.get(number, 0.0) for each in rounds]
        moved = sum(weight * weight * move for weight, move in zip(weights, moves, strict=True))
        place += moved / max(sum(weights), 1e-9)
        places[number] = place
    return places


@pytest.mark.parametrize(("way", "n"), [("ddp", 4), ("sync_grads", 4), ("fsdp", 4), ("ddp", 3)])
def test_islands_average_what_their_ranks_have_learnt(way, n):
    ranks = run(n, trains, {"way": way}, group=False)
    a, b = ranks[0], ranks[2]
    for island, heavy in ((ranks[:2], 3), (ranks[2:], 3 if n == 4 else 1)):
        merged = sum(event["weight"] for event in island[0]["told"] if event["event"] == "round")
        left = sum(each["left"] for each in island)
        assert merged + left == heavy * island[0]["steps"], "work was lost or counted twice"
    weights = [{e["round"]: e["weight"] for e in each["told"] if e["event"] == "round"} for each in (a, b)]
    # Of a mean gradient of 1.5 in steps that weigh 3, and of 3.5 likewise; who is alone has 3 in steps that weigh 1.
    right = ended(weights, [-RATE * 1.5 / 3, -RATE * (3.5 / 3 if n == 4 else 3.0)])
    for each in ranks:
        for number, place in each["places"].items():
            # The busier the machine, the more steps in a round, and float32 rounds larger numbers more.
            assert place == pytest.approx([right[number]] * len(place), abs=1e-5, rel=1e-6)
    assert [event["event"] for event in a["told"]] == ["round"] * 3 + ["failed"] + ["round"] * 2
    assert [event["event"] for event in b["told"]] == ["joined", "round", "failed", "round", "round"]
    assert len(a["places"][5]) == (6 if way == "fsdp" else 10)


def shards_in_another_way(rank: int, n: int) -> str:
    island, _ = joined_world(rank, n, "shards")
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


def test_islands_that_shard_a_model_in_another_way_are_told_so():
    one, other, alone = run(3, shards_in_another_way, group=False)
    assert one == other == "1 rounds"
    assert "holds the model in 1 parts, the others in 2" in alone


def loses_a_rank(rank: int, n: int) -> Any:
    island, _ = joined_world(rank, n, "loses")
    told: list[dict[str, Any]] = []
    crew = Scripted(island, ["ab", "ab", "a", "a"], 0, "loses")
    sync = pc.chain(pc.diloco(1), pc.all_to_all_avg())
    rounds = pc.rounds(sync, Line(), crew, every=0.0, island=dist.group.WORLD, new=True, log=told.append, patience=60.0)
    try:
        while rounds.state["step"] < 4:
            if rank == 3 and rounds.state["step"] == 2:
                os._exit(3)
            rounds.step()
    except pc.PeerLostError as error:
        return str(error)
    return [event.get("peers") for event in told]


def test_an_island_that_loses_a_rank_is_told_and_the_others_go_on():
    one, other, left, _ = run(4, loses_a_rank, group=False, ends={3: 3})
    assert one == other == [2, 2, 1, 1]
    assert "all_reduce" in left


@on_ranks(2)
def test_ranks_that_torch_knows_say_whether_they_are_one(rank: int, n: int):
    with pytest.raises(pc.PipelineError, match=r"one of 2 that torch.distributed knows; pass island="):
        pc.rounds(pc.chain(pc.diloco(1), pc.ring_reduce()), Line(), None)  # type: ignore[arg-type]


def diverge_in_one_shard(rank: int, n: int, address: str) -> tuple[list[bool], bool]:
    island, _ = joined_world(rank, n, "diverges")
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


def test_a_sharded_island_is_reset_as_a_whole(cluster):
    ranks = run(4, diverge_in_one_shard, {"address": cluster.address}, group=False)
    assert ranks == [([False], True)] * 2 + [([True], True)] * 2


def join_through_forwarded_ports(rank: int, n: int, address: str) -> tuple[list[bool], list[float]]:
    island, _ = joined_world(rank, n, "forwarded")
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
def test_each_rank_of_a_sharded_island_advertises_its_own_ports(cluster):
    ranks = run(4, join_through_forwarded_ports, {"address": cluster.address}, group=False)
    assert [used for used, _ in ranks[:2]] == [[True, True, True], [False, True, True]]
    assert [shard for _, shard in ranks] == [[0.0, 0.0], [1.0, 1.0]] * 2
