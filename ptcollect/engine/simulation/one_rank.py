"""Plans a large world by simulating one representative rank, which is assumed to receive as much as it sends.

That holds if all ranks behave identically up to a rotation, as in a ring. A reducer runs once per leaf size, and its
requests are then replayed for all leaves of that size.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator, Sequence
from itertools import groupby
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.engine.call.caller import FOR_USER
from ptcollect.engine.call.host_cost import estimate_host_seconds
from ptcollect.engine.call.metrics import Traffic
from ptcollect.engine.call.phases import CallSteps
from ptcollect.engine.call.scheduler import Task, drive
from ptcollect.engine.simulation.cluster import Cluster
from ptcollect.engine.simulation.link import Link
from ptcollect.engine.simulation.network import members
from ptcollect.engine.simulation.speed import Speeds
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.options import Check, Options
from ptcollect.foundation.profiling import Tracer, use_tracer
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import canonical
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Axis, locate_rank
from ptcollect.stages.comm.requests import AllReduce, Collective, Exchange, Level, Packet, Request
from ptcollect.stages.pipeline import Pipeline


class NotAlikeError(Exception):
    """Ranks behave differently, so one cannot represent them all. The message names the stage or link at fault."""


class Round(NamedTuple):
    """One round of a collective algorithm: local computation, followed by a message of `size` bytes to each peer.

    `works` lists the local operations, and `offsets` gives the peers' ranks relative to the sender.
    """

    works: tuple[tuple[str, int], ...]
    offsets: tuple[int, ...]
    size: int
    is_local: bool = False
    """Whether the ranks of a node exchange among themselves, so that the offsets hold for this rank only."""
    level: Level | None = None


class _Again(Exchange):
    """A request that replays a recorded communication round `times` times."""

    def __init__(self, comm: Comm, made: Round, times: int) -> None:
        self.about, self.made, self.times, self.level = comm.about, made, times, made.level

    def __await__(self) -> Generator[Any, Any, Any]:
        return (yield self)


class _Reply(NamedTuple):
    """The result of a request, and the simulated time at which it is available."""

    stage: str
    at: float
    answer: Any

    def result(self) -> Any:
        return self.answer


class OneRank(Tracer):
    """Simulates and times a pipeline call on one rank that represents all ranks."""

    def __init__(self, cluster: Cluster, rank: int, link: Link, speeds: Speeds, *, replays: int | None = None) -> None:
        self.replays = replays
        """How many of a reducer's rounds reach the clock; None: all. Counts do not depend on it."""
        self.even = True
        """Whether the messages of each exchange have had one size, so that other ranks send as many bytes."""
        self.cluster, self.shape, self.rank, self.link, self.speeds = cluster, cluster.shape, rank, link, speeds
        self.axes = {axis: Axis(members(self.shape, rank, axis).index(rank), size) for axis, size in self.shape.items()}
        self.traffic = Traffic()
        self.bytes_between_nodes = 0.0
        """The payload that leaves the node, as the mean over the node's ranks."""
        self.time = self.host_seconds = 0.0
        self.stages: defaultdict[str, float] = defaultdict(float)
        """Seconds by stage waited for and by work, as in `Plan`."""
        self.made = 0
        """The number of messages that were simulated, not counting replays."""
        self._known: dict[Any, tuple[list[Round], Traffic, float]] = {}  # what a reducer does on a leaf of some size
        self._works: list[tuple[str, int]] | None = None  # since its last round, while it is recorded
        self._ways: dict[Any, _Way] = {}
        self._free: defaultdict[str, float] = defaultdict(float)  # from when on a port is free
        self._last = 0.0  # when the last rank that shares a port has its message

    def run(self, pipeline: Pipeline, tree: Any, state: State | None, check: Check) -> None:
        """Simulate one call of `pipeline` on this rank, accumulating its time and traffic.

        Raises:
            NotAlikeError: this rank does not receive as many messages as it sends, or links differ.
        """
        endpoint = self.cluster.make_endpoint(self.rank, "the planned rank", tree)
        endpoint.assume_round_trip(self.link._find_longest_latency(self.cluster.size))
        reply: Any = None
        with use_tracer(self):
            call = CallSteps(pipeline, state, endpoint, Options(check=check, params=tree), FOR_USER)
            for reply in drive(call.run(tree), self._post):
                self._wait(reply.stage, reply.at)
        if reply is not None:
            self._wait(reply.stage, self._last)

    def trace_work(self, what: str, numbers: int) -> None:
        if self._works is not None:
            self._works.append((what, numbers))
        else:
            self._wait(what, self.time + self.speeds.seconds(what, numbers))

    def _estimate_host_seconds(self, request: Request[Any]) -> float:
        return estimate_host_seconds(request, in_stream=self.cluster.in_stream)

    def _wait(self, stage: str, until: float) -> None:
        if until > self.time:
            self.stages[stage] += until - self.time
            self.time = until

    # Reducers ---------------------------------------------------------------------------------------------------------

    async def reduces(self, reducer: Reducer, x: Tensor, comm: Comm) -> Tensor:
        wire = repr(comm.codec), comm.dtype, comm.sum_dtype, comm.residual is None
        key = canonical(reducer), x.numel(), comm.size, comm.about.subgroup, wire
        if key not in self._known:
            self._known[key] = self._record(reducer, x, comm)
        rounds, traffic, host_seconds = self._known[key]
        self.host_seconds += host_seconds
        self.traffic.bytes += traffic.bytes
        self.traffic.messages += traffic.messages
        self.traffic.rounds += traffic.rounds
        for made, alike in groupby(rounds[: self.replays]):
            # Thousands of equal rounds count as 512 long ones: they take as long, and are planned much faster.
            times = len(list(alike))
            parts = min(times, 512)
            for i in range(parts):
                for what, numbers in made.works:
                    self.trace_work(what, numbers * ((times + i) // parts))
                if made.offsets:
                    await _Again(comm, made, (times + i) // parts)
        return x

    def _record(self, reducer: Reducer, x: Tensor, comm: Comm) -> tuple[list[Round], Traffic, float]:
        """Run `reducer` on `x`, completing each request at once, and return its rounds, traffic and host seconds."""
        rounds, traffic, host_seconds = [], Traffic(), []
        self._works = []

        def post(request: Request[Any], task: Task) -> _Reply:
            traffic.count(request, comm.rank, comm.size)
            host_seconds.append(self._estimate_host_seconds(request))
            works, self._works = tuple(self._works or ()), []
            if isinstance(request, Collective):
                rounds.append(Round(works, *self._describe_collective(request, comm), request.level))
                return _Reply("", 0.0, None)
            if isinstance(request, AllReduce):
                first, *others = self._describe_all_reduce(request, comm)
                rounds.extend([first._replace(works=works), *others])
                return _Reply("", 0.0, request.tensor)
            assert isinstance(request, Exchange)  # noqa: S101  (the driver posts nothing else)
            rounds.append(Round(works, *self._messages(request, comm.about.axis), level=request.level))
            return _Reply("", 0.0, _make_incoming_packets(request))

        options = {name: value for name, value in reducer.options if name != "axis"}
        for _ in drive(reducer.factory.function(x, comm, **options), post):
            pass
        rounds.append(Round(tuple(self._works), (), 0))
        self._works = None
        return rounds, traffic, sum(host_seconds)

    def _describe_all_reduce(self, request: AllReduce, comm: Comm) -> list[Round]:
        """Return the communication rounds of an all-reduce, modeled as a ring."""
        self.even &= request.tensor.numel() % comm.size == 0
        chunk = -(-request.tensor.numel() // comm.size) * request.tensor.element_size()
        return [Round((), (1,), chunk)] * max(2 * comm.size - 2, 1)

    def _describe_collective(self, request: Collective, comm: Comm) -> tuple[tuple[int, ...], int, bool]:
        """Return a collective's peer offsets, its message size in bytes, and whether it stays within a node."""
        is_level = len(request.ranks) == comm.size or request.ranks in (comm.within_node, comm.between_nodes)
        if not is_level or len(set(map(len, comm.nodes))) > 1:
            raise NotAlikeError(
                f"{request.about.stage} runs collectives on unequal subgroups of ranks ({request.origin})"
            )
        self.made += 1
        rank, size = locate_rank(self.axes, comm.about.axis)
        offsets = tuple(sorted((peer - rank) % size for peer in request.ranks if peer != rank))
        is_local = len(request.ranks) < comm.size and request.ranks == comm.within_node
        return offsets, request.part * request.tensor.itemsize, is_local

    # Messages ---------------------------------------------------------------------------------------------------------

    def _post(self, request: Request[Any], task: Task) -> _Reply:
        axis = next(iter(self.shape)) if request.about.axis is None else request.about.axis
        if isinstance(request, _Again):
            _, offsets, size, is_local, _ = request.made
            self._count_between_nodes(axis, offsets, size * request.times, is_local=is_local)
            arrival = self._arrival(axis, offsets, size, request.times, is_local=is_local)
            return _Reply(request.about.stage, arrival, None)
        self.traffic.count(request, *locate_rank(self.axes, axis))
        self.host_seconds += self._estimate_host_seconds(request)
        exchange = request.as_exchange() if isinstance(request, Collective) else request
        assert isinstance(exchange, Exchange)  # noqa: S101  (only reducers ask for a native all-reduce)
        is_local = bool(request.about.subgroup)  # outside a reducer, a subgroup is the node in which `shard` exchanges
        offsets, size = self._messages(exchange, axis)
        if not exchange.control:
            self._count_between_nodes(axis, offsets, size, is_local=is_local)
        arrival = self._arrival(axis, offsets, size, is_local=is_local)
        return _Reply(request.about.stage, arrival, _make_incoming_packets(exchange))

    def _count_between_nodes(self, axis: Any, offsets: Sequence[int], size: int, *, is_local: bool) -> None:
        for offset in offsets:
            way = self._ways.get((axis, offset, is_local)) or self._way(axis, offset, is_local=is_local)
            self.bytes_between_nodes += size * way.uplink_share

    def _messages(self, request: Exchange, axis: AxisName) -> tuple[tuple[int, ...], int]:
        """Return the rank offsets that this rank sends to, and the size of the largest message in bytes."""
        rank, size = locate_rank(self.axes, axis)
        self.made += 1 + len(request.send)
        if len(request.send) != len(request.receive):
            raise NotAlikeError(
                f"{request.about.stage} has a communication pattern that differs between ranks ({request.origin})"
            )
        sizes = {packet.data.numel() for packet in request.send.values()} | {b for _, b in request.receive.values()}
        self.even &= len(sizes) <= 1
        return tuple(sorted((peer - rank) % size for peer in request.send)), max(sizes, default=0)

    def _arrival(
        self, axis: Any, offsets: Sequence[int], size: int, times: int = 1, *, is_local: bool = False
    ) -> float:
        """Simulate sending to the peers at `offsets`, and return the time at which the last message arrives.

        By symmetry, this rank receives its own last message at the same time.
        """
        done = self.time
        for offset in offsets:
            way = self._ways.get((axis, offset, is_local)) or self._way(axis, offset, is_local=is_local)
            start = max(self.time, self._free[way.port])
            self._free[way.port] = start + times * (way.port_overhead + size * way.port_seconds_per_byte)
            self._last = max(self._last, self._free[way.port] + way.latency)
            done = max(done, start + times * (way.overhead + size * way.seconds_per_byte))
        return done

    def _way(self, axis: Any, offset: int, *, is_local: bool) -> _Way:
        """Compute and cache the time cost of every rank r sending a message to rank ``r + offset``.

        All nodes are alike, so only the senders of one node are examined.
        """
        if not self.link.alike:
            raise NotAlikeError("the link differs from rank to rank")
        senders = [self.rank] if is_local else range(self.link.node_size)
        groups = {rank: members(self.shape, rank, axis) for rank in senders}
        routes = [self.link.route(r, each[(each.index(r) + offset) % len(each)]) for r, each in groups.items()]
        leaving = [route for route in routes if route.out[0] == "uplink"] or routes[:1]
        sharing = max(Counter(route.out for route in leaving).values())
        way = self._ways[axis, offset, is_local] = _Way(
            leaving[0].out[0],
            sharing * leaving[0].overhead,
            sharing * leaving[0].seconds_per_byte,
            leaving[0].latency,
            fmean(route.latency + route.overhead for route in routes),
            fmean(route.seconds_per_byte for route in routes),
            fmean(route.out[0] == "uplink" for route in routes),
        )
        return way


class _Way(NamedTuple):
    """The network port used, and the time taken, when every rank r sends a message to rank ``r + offset``."""

    port: str
    port_overhead: float
    """How long a message occupies the port, those of the ranks that share it included."""
    port_seconds_per_byte: float
    latency: float
    overhead: float
    """How long a message takes, latency included: the mean over ranks, since in a ring it goes by all of them."""
    seconds_per_byte: float
    uplink_share: float
    """The fraction of a node's ranks whose message leaves the node."""


def _make_incoming_packets(request: Exchange) -> dict[int, Packet]:
    """Return placeholders for the packets that `request` would receive from its peers.

    They hold meta tensors, except in a metadata exchange, where the rank gets back the packet that it sent.
    """
    same = next(iter(request.send.values()), None) if request.control else None
    return {
        peer: same
        if same is not None and same.data.numel() <= size
        else Packet(torch.empty(size, dtype=torch.uint8, device="meta"), numbers)
        for peer, (numbers, size) in request.receive.items()
    }
