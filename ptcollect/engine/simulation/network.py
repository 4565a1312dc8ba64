"""The simulated network between virtual ranks: mailboxes, collectives in progress, and pending requests."""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, TypeAlias

import torch
from torch import Tensor

from ptcollect.engine.call.scheduler import Task
from ptcollect.engine.simulation.clock import Wait
from ptcollect.errors import PipelineError
from ptcollect.stages.comm.layouts import UNEQUAL_LAYOUTS
from ptcollect.stages.comm.requests import AllReduce, Exchange, Packet, Request


def members(shape: Mapping[Any, int], rank: int, axis: Any) -> Sequence[int]:
    """Return the ranks in the group of `rank` along `axis` of a mesh of this `shape`, in order and including `rank`.

    >>> (
    ...     members({"node": 2, "local": 4}, 5, "node"),
    ...     members({"node": 2, "local": 4}, 5, "local"),
    ... )
    (range(1, 9, 4), range(4, 8))
    >>> members({"node": 2, "local": 2}, 0, ("local", "node"))
    (0, 2, 1, 3)
    """
    if isinstance(axis, tuple):
        ranks = [rank]
        for dim in axis:
            ranks = [member for each in ranks for member in members(shape, each, dim)]
        return tuple(ranks)
    names = list(shape)
    stride = math.prod(shape[name] for name in names[names.index(axis) + 1 :])
    first = rank - rank // stride % shape[axis] * stride
    return range(first, first + shape[axis] * stride, stride)


class Network:
    """The state of the simulated network: the queued messages between ranks, and the collectives in progress."""

    def __init__(self) -> None:
        self.mail: defaultdict[tuple[Any, ...], deque[Packet]] = defaultdict(deque)
        self.layouts: defaultdict[tuple[Any, ...], deque[int]] = defaultdict(deque)
        """The `About.layout` of each message in `mail`."""
        self.forms: defaultdict[tuple[Any, ...], dict[int, tuple[int, int]]] = defaultdict(dict)
        """The layout and the bytes of each rank's part of an all-reduce."""
        self.expected: Counter[tuple[Any, ...]] = Counter()
        """The number of receives posted per mailbox. In gloo, a send completes only once its receive is posted."""
        self.sent: Counter[tuple[Any, ...]] = Counter()
        self.collectives: defaultdict[tuple[Any, ...], dict[int, Tensor]] = defaultdict(dict)
        self.sums: dict[tuple[Any, ...], Tensor] = {}
        self.waiting: defaultdict[tuple[Any, ...], dict[int, Wait]] = defaultdict(dict)
        self._unmatched: defaultdict[tuple[Any, ...], deque[tuple[int, int]]] = defaultdict(deque)

    def check_order(self, request: Exchange, tag: int, communicator: Hashable, me: int) -> None:
        """Raise a PipelineError if NCCL, which ignores tags, would match a message of `request` with another task's."""
        pairs = [(me, peer) for peer, packet in request.send.items() if packet.data.numel()]
        pairs += [(peer, me) for peer, (_, size) in request.receive.items() if size]
        for sender, receiver in pairs:
            unmatched = self._unmatched[communicator, sender, receiver]  # the rank and tag of ends that came first
            if not unmatched or unmatched[0][0] == me:
                unmatched.append((me, tag))
            elif unmatched.popleft()[1] != tag:
                raise PipelineError(
                    f"rank {sender} sends leaves in another order than rank {receiver} receives them, at "
                    f"{request.origin}, so NCCL would mix them up; make equally many requests on all ranks, with "
                    "comm.exchange(send={}, recv={}) where a rank has nothing to do"
                )


class _Waiting:
    """The base class of a simulated rank's pending communication requests. `me` is the rank's index in `group`."""

    def __init__(self, network: Network, request: Request[Any], task: Task, group: Sequence[int], me: int) -> None:
        self.network, self.request, self.group, self.me = network, request, group, me
        self.round = task.round
        self.wait = Wait(1, 0.0)

    def _where(self) -> str:
        leaf = f", leaf {self.request.about.leaf!r}" if self.request.about.leaf else ""
        return f"in round {self.round}{leaf}, at {self.request.origin}"


class WaitingForMail(_Waiting):
    """A virtual rank's pending point-to-point exchange with its peers."""

    request: Exchange

    def __init__(self, network: Network, request: Exchange, task: Task, group: Sequence[int], me: int) -> None:
        super().__init__(network, request, task, group, me)
        self.boxes = {peer: (group, peer, me, task.tag) for peer, (_, size) in request.receive.items() if size}
        network.expected.update(self.boxes.values())
        self.sends: dict[int, tuple[Any, int]] = {}
        for peer, packet in request.send.items():
            if packet.data.numel():
                box = (group, me, peer, task.tag)
                network.mail[box].append(Packet(packet.data.clone(), packet.numel))
                network.layouts[box].append(request.about.layout)
                network.sent[box] += 1
                self.sends[peer] = (box, network.sent[box])

    def ready(self) -> bool:
        return not self._list_unmatched_peers()

    def describe(self) -> str:
        return f"{', '.join(f'rank {peer}' for peer in self._list_unmatched_peers())} {self._where()}"

    def _list_unmatched_peers(self) -> list[int]:
        """Return the peers that have not yet posted a matching send or receive."""
        network = self.network
        waiting = [peer for peer, box in self.boxes.items() if not network.mail[box]]
        return waiting + [peer for peer, (box, number) in self.sends.items() if network.expected[box] < number]

    def result(self) -> dict[int, Packet]:
        received = {}
        for peer, (numel, size) in self.request.receive.items():
            if size:
                data = self.network.mail[self.boxes[peer]].popleft().data
                if self.network.layouts[self.boxes[peer]].popleft() != self.request.about.layout:
                    raise PipelineError(f"{self._where()}: rank {peer} {UNEQUAL_LAYOUTS}")
            else:
                data = torch.empty(0, dtype=torch.uint8, device=self.request.device)
            if data.numel() != size:
                raise PipelineError(
                    f"rank {peer} sent {data.numel()} bytes where {size} bytes ({numel} elements) are expected "
                    f"{self._where()}; both sides must compute the same size"
                )
            if peer in self.request.places:
                data = self.request.places[peer].copy_(data)
            received[peer] = Packet(data, numel)
        return received


class WaitingForAll(_Waiting):
    """A pending native all-reduce, which needs every rank. `number` is its sequence number in the group."""

    request: AllReduce

    def __init__(
        self, network: Network, request: AllReduce, task: Task, group: Sequence[int], me: int, number: int
    ) -> None:
        super().__init__(network, request, task, group, me)
        self.key = group, number
        self.parts = network.collectives[self.key]
        self.parts[me] = request.read().clone()
        network.forms[self.key][me] = request.about.layout, self.parts[me].nbytes

    def ready(self) -> bool:
        return len(self.parts) == len(self.group)

    def describe(self) -> str:
        silent = [f"rank {peer}" for peer in range(len(self.group)) if peer not in self.parts]
        return f"the all-reduce of {', '.join(silent)} {self._where()}"

    def result(self) -> Tensor:
        if self.key not in self.network.sums:
            if self.request.about.layout:
                self._compare_parts()
            total = self.parts[0].clone()
            for rank in range(1, len(self.group)):
                total += self.parts[rank]
            self.network.sums[self.key] = total
        self.request.write(self.network.sums[self.key])
        return self.request.tensor

    def _compare_parts(self) -> None:
        forms = self.network.forms[self.key]
        own_layout, expected = forms[self.me]
        for peer, (layout, nbytes) in forms.items():
            if layout != own_layout:
                raise PipelineError(f"{self._where()}: rank {peer} {UNEQUAL_LAYOUTS}")
            if nbytes != expected:
                raise PipelineError(
                    f"rank {peer} sent {nbytes} bytes where {expected} bytes are expected {self._where()}; all ranks "
                    "of an all-reduce must compute the same size"
                )


Waiting: TypeAlias = WaitingForMail | WaitingForAll
"""A pending request of a virtual rank."""
