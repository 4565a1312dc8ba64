"""Predict a step's time from its recorded device trace (journal) and published hardware figures; not run on a GPU.

Streams and communicators are queues; events order them as the journal says. The device, the links within a node and
the node's uplink are three resources, each shared equally among what runs on it. Collectives start in the order of
their launches, as with NCCL_LAUNCH_ORDER_IMPLICIT=1 from CUDA 12.3. The host stops at each read from the device.

With `counts_host`, the host issues each entry after the price of its counted calls plus `LAUNCH_SECONDS`, and the step
begins with an idle device. Otherwise the host takes no time. Neither prediction depends on this machine's speed.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple

from benchmarks.cluster.journal import CALL_NANOSECONDS, Entry, find_last, price_calls


class Machine(NamedTuple):
    node_size: int
    flops: float
    """40 % of the dense bf16 peak."""
    memory: float
    """80 % of the peak, in bytes per second."""
    within: float
    """The bus bandwidth of a ring."""
    uplink: float
    """90 % of the node's line rate."""
    hop: float
    """Seconds for one hop between nodes."""


MACHINES = {
    "H100": Machine(8, 0.4 * 989e12, 0.8 * 3.35e12, 360e9, 0.9 * 400e9, 8e-6),
    "A100": Machine(8, 0.4 * 312e12, 0.8 * 2.04e12, 230e9, 0.9 * 12.5e9, 15e-6),
    "A100/25": Machine(8, 0.4 * 312e12, 0.8 * 2.04e12, 230e9, 0.9 * 3.125e9, 15e-6),
    "4090/25": Machine(4, 0.4 * 165e12, 0.8 * 1.01e12, 12e9, 0.9 * 3.125e9, 40e-6),
}
TOKENS = {"gpt2": 16384, "llama1b": 8192, "llama8b": 8192, "resnet50": 8192, "lora": 8192}
"""Per rank and micro-batch. For ResNet-50, this is the arithmetic of about 50 images."""
POINT_TO_POINT = ("exchange", "ring")
KERNEL_SECONDS, COLLECTIVE_SECONDS = 2e-6, 20e-6
LAUNCH_SECONDS = {
    "kernel": 5e-6,
    "triton": 10e-6,  # through the compiled kernel
    "collective": 40e-6,
    "control": 100e-6,
    "compute": 100e-6,  # the eager operators around one weight of a real model
    "record": 5e-6,
}
"""The assumed host time of the calls that the recording device leaves out."""


class Task(NamedTuple):
    resource: str | None
    """None for a delay, which shares nothing."""
    seconds: float
    """The duration if no other task shares the resource."""
    predecessors: set[int]


def predict_on_pcie(journal: list[Entry], ranks: int, rate: float, tokens: int = 2048) -> float:
    """Predict the step time in seconds on one machine of RTX 4090s, with a collective bus bandwidth of `rate`."""
    return predict_step(journal, MACHINES["4090/25"]._replace(node_size=ranks, within=rate), tokens)


def predict_step(journal: list[Entry], machine: Machine, tokens: float, *, counts_host: bool = False) -> float:
    """Predict how many seconds the last training step in the device trace `journal` takes on `machine`."""
    entries, graph = journal[find_last(journal, "step") :], _TaskGraph(machine, tokens)
    for entry, host_seconds in _time_entries(entries):
        graph.add_entry(entry, host_seconds if counts_host else 0)
    return _run_tasks(graph.tasks)


def predict_on_hosts(journal: list[Entry], machine: Machine, tokens: float) -> dict[str, float]:
    """Predict the step's seconds on the fast and on the slow host, from a `journal` with counted calls."""
    return {
        host: predict_step(price_calls(journal, host), machine, tokens, counts_host=True) for host in CALL_NANOSECONDS
    }


def sum_host_seconds(journal: list[Entry]) -> float:
    """Return how long the host works in the last step of `journal`, without its waits for the device."""
    return sum(seconds for _, seconds in _time_entries(journal[find_last(journal, "step") :]))


def _time_entries(entries: list[Entry]) -> Iterator[tuple[Entry, float]]:
    """Yield each entry that the host issues, with the seconds that it takes the host after the previous one."""
    clock = entries[0].nanoseconds
    for entry in entries:
        if entry.kind not in ("allocate", "free"):
            launch_seconds = LAUNCH_SECONDS.get("triton" if entry.is_triton else entry.kind, 0)
            yield entry, (entry.nanoseconds - clock) / 1e9 + launch_seconds
            clock = entry.nanoseconds


def compute_ring_factor(pattern: str, ranks: int, local_ranks: int) -> float:
    """Return the factor by which NCCL's inter-node traffic exceeds that of the same collective with one rank per node.

    NCCL's ring algorithm sends (ranks - 1) / ranks of the buffer over every link, including the links between nodes. An
    all-reduce on two nodes uses the tree algorithm instead, so its factor is 1.
    """
    nodes = ranks // local_ranks
    is_ring = pattern in ("all_gather", "reduce_scatter") or (pattern == "all_reduce" and nodes > 2)
    return (1 - 1 / ranks) / (1 - 1 / nodes) if is_ring and nodes > 1 else 1.0


def split_messages(pattern: str, nbytes: int, ranks: int, local_ranks: int, node_size: int) -> tuple[float, float]:
    """Split point-to-point traffic into (intra-node bytes per rank, inter-node bytes per node).

    With the pattern ``"ring"``, one message of `nbytes` leaves each node. Otherwise, each rank divides `nbytes` equally
    among all other ranks.
    """
    if pattern == "ring":
        return nbytes, nbytes
    leaving = nbytes * (ranks - local_ranks) / max(ranks - 1, 1)
    return nbytes - leaving, node_size * leaving


class _TaskGraph:
    """The dependency graph of a step's host, device and link tasks, each identified by its index."""

    def __init__(self, machine: Machine, tokens: float) -> None:
        self.tasks: list[Task] = []
        self._machine, self._tokens = machine, tokens
        self._host: int | None = None
        self._last_launch: int | None = None  # of a collective, on any communicator
        self._tails: dict[Any, int] = {}  # the last task of each stream and communicator
        self._events: dict[int, int] = {}
        self._works: dict[int, int] = {}
        self._waits: defaultdict[int, list[int | None]] = defaultdict(list)  # of each stream's next task

    def add_entry(self, entry: Entry, host_seconds: float) -> None:
        self._host = self._add_task(None, host_seconds, [self._host])
        match entry.kind, *entry.details:
            case "compute", cost:
                self._enqueue(entry.stream, "device", 2 * cost * self._tokens / self._machine.flops)
            case "kernel", _, nbytes:
                self._enqueue(entry.stream, "device", KERNEL_SECONDS + nbytes / self._machine.memory)
            case "collective", pattern, nbytes, ranks, local_ranks, communicator, work:
                link, seconds, latency = _time_collective(pattern, nbytes, ranks, local_ranks, self._machine)
                if link == "uplink":
                    seconds *= compute_ring_factor(pattern, ranks, local_ranks)
                predecessors = [self._enqueue(entry.stream), self._tails.get(communicator), self._last_launch]
                self._last_launch = self._add_task(None, 0, predecessors)
                start = self._add_task(None, latency, [self._last_launch])
                self._tails[communicator] = self._works[work] = self._add_task(link, seconds, [start])
            case "wait_work", work:
                self._waits[entry.stream].append(self._works.get(work))
            case "record", stream, event:
                self._events[event] = self._enqueue(stream)
            case "wait", stream, event:
                self._waits[stream].append(self._events.get(event))
            case "sync", stream:
                self._host = self._add_task(None, 0, self._take_predecessors(stream))
            case "sync_event", event:
                self._host = self._add_task(None, 0, [self._host, self._events.get(event)])
            case ("backward_returned",):
                self._tails[0] = self._add_task(None, 0, [*self._take_predecessors(0), *self._tails.values()])

    def _add_task(self, resource: str | None, seconds: float, predecessors: list[int | None]) -> int:
        self.tasks.append(Task(resource, seconds, set(predecessors) - {None}))
        return len(self.tasks) - 1

    def _enqueue(self, stream: int, resource: str | None = None, seconds: float = 0) -> int:
        self._tails[stream] = self._add_task(resource, seconds, self._take_predecessors(stream))
        return self._tails[stream]

    def _take_predecessors(self, stream: int) -> list[int | None]:
        return [self._host, self._tails.get(stream), *self._waits.pop(stream, ())]


def _time_collective(
    pattern: str, nbytes: int, ranks: int, local_ranks: int, machine: Machine
) -> tuple[str, float, float]:
    """Return a collective's bottleneck link, and its transfer time and latency in seconds.

    The transfer time does not include the correction from `compute_ring_factor`.
    """
    nodes, passes = ranks // local_ranks, 2 if pattern == "all_reduce" else 1
    within = passes * nbytes * (local_ranks - 1) / local_ranks
    between = machine.node_size // local_ranks * passes * nbytes * (nodes - 1) / nodes
    hops = {"all_reduce": 2 * math.log2(nodes), "all_to_all": 1 + nodes / 8}.get(pattern, nodes - 1)
    if pattern in POINT_TO_POINT:
        within, between = split_messages(pattern, nbytes, ranks, local_ranks, machine.node_size)
        hops = 1
    latency = COLLECTIVE_SECONDS + hops * machine.hop * (between > 0)
    uplink_seconds, within_seconds = between / machine.uplink, within / machine.within
    if uplink_seconds > within_seconds:
        return "uplink", uplink_seconds, latency
    return "within", within_seconds, latency


def _run_tasks(tasks: list[Task]) -> float:
    """Simulate the tasks, sharing each resource equally, and return the time at which the last one ends."""
    missing, successors = [len(task.predecessors) for task in tasks], defaultdict(list)
    for index, task in enumerate(tasks):
        for predecessor in task.predecessors:
            successors[predecessor].append(index)
    now, remaining = 0.0, {index: task.seconds for index, task in enumerate(tasks) if not task.predecessors}
    while remaining:
        sharers = {**Counter(tasks[index].resource for index in remaining), None: 1}
        interval = min(seconds * sharers[tasks[index].resource] for index, seconds in remaining.items())
        now += interval
        for index in list(remaining):
            remaining[index] -= interval / sharers[tasks[index].resource]
            if remaining[index] <= 1e-12:
                del remaining[index]
                for successor in successors[index]:
                    missing[successor] -= 1
                    if not missing[successor]:
                        remaining[successor] = tasks[successor].seconds
    return now
