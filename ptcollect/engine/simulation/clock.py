"""A discrete-event simulation of message timing, in which each network port carries one message at a time."""

from __future__ import annotations

import functools
import heapq
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

from ptcollect.engine.simulation.link import Link, Route
from ptcollect.engine.simulation.timeline import Message, Timeline

Done = Callable[[float], None]
"""Called with the time at which something has ended."""


class Label(NamedTuple):
    """The stage, leaf and communication round that a message belongs to."""

    stage: str
    leaf: str
    round: int


class TimedTransfer(NamedTuple):
    """A simulated message whose send and receive have been matched."""

    source: int
    destination: int
    size: int
    route: Route
    label: Label
    sent: Done
    received: Done
    order: int


class Clock:
    """A discrete-event clock that times the messages between ranks according to a `Link`.

    A message may start when both sides are ready, the sender's port is free, and the receiver's port will be free on
    arrival. The message that has waited longest goes first, but one that waits for its receiver's port blocks no other.
    """

    def __init__(self, link: Link, ranks: int) -> None:
        self.timeline = Timeline(ranks)
        self.now = 0.0
        self._events: list[tuple[float, bool, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._senders: defaultdict[Hashable, deque[Callable[[Done], None]]] = defaultdict(deque)
        self._receivers: defaultdict[Hashable, deque[Done]] = defaultdict(deque)
        self._free: defaultdict[tuple[str, tuple[str, int]], float] = defaultdict(float)
        self._route = functools.cache(link.route)

    def at(self, time: float, action: Callable[[], None]) -> None:
        """Schedule `action` at `time`. Actions with the same time run in the order in which they were scheduled."""
        heapq.heappush(self._events, (time, False, next(self._numbers), action))

    def _start_at(self, time: float, transfer: TimedTransfer) -> None:
        # This runs after all other events at that time, so that every message that is also ready has been posted.
        heapq.heappush(self._events, (time, True, transfer.order, lambda: self._start(transfer)))

    def run(self) -> None:
        """Process events in time order until none are left."""
        while self._events:
            self.now, _, _, action = heapq.heappop(self._events)
            action()

    def send(
        self, box: Hashable, source: int, destination: int, size: int, at: float, label: Label, done: Done
    ) -> None:
        """Post a send of `size` bytes to the mailbox `box` at time `at`. `done` is called once they are all sent."""
        order = next(self._numbers)

        def match_receive() -> None:
            def pair(received: Done) -> None:
                route = self._route(source, destination)
                self._start_at(self.now, TimedTransfer(source, destination, size, route, label, done, received, order))

            if self._receivers[box]:
                pair(self._receivers[box].popleft())
            else:
                self._senders[box].append(pair)

        self.at(at, match_receive)

    def receive(self, box: Hashable, at: float, done: Done) -> None:
        """Post a receive from the mailbox `box` at time `at`. `done` is called once the message has arrived."""

        def match_send() -> None:
            if self._senders[box]:
                self._senders[box].popleft()(done)
            else:
                self._receivers[box].append(done)

        self.at(at, match_send)

    def _start(self, transfer: TimedTransfer) -> None:
        route, now = transfer.route, self.now
        out, into = ("out", route.out), ("into", route.into)
        ready = max(self._free[out], self._free[into] - route.latency)
        if ready > now * (1 + 1e-12):
            self._start_at(ready, transfer)
            return
        sent_at = now + route.busy(transfer.size)
        arrived_at = sent_at + route.latency
        self._free[out], self._free[into] = sent_at, arrived_at
        self.at(sent_at, lambda: transfer.sent(sent_at))
        self.at(arrived_at, lambda: transfer.received(arrived_at))
        times = now, sent_at, now + route.latency, arrived_at
        self.timeline.messages.append(Message(*transfer[:3], *transfer.label, *times))

    def ring(self, ranks: Sequence[int], sizes: Sequence[int], label: Label, done: Sequence[Done]) -> None:
        """Simulate a native all-reduce that starts now, as two passes around a ring. Chunk c has `sizes[c]` bytes."""
        n = len(ranks)
        waiting = [0] * n  # what is left of the round
        rounds = [0] * n

        def next_round(place: int) -> None:
            if rounds[place] == 2 * (n - 1):
                done[place](self.now)
                return
            number = rounds[place]
            rounds[place] += 1
            waiting[place] = 2
            size = sizes[(place - number) % n]
            box = (id(waiting), place, number)  # the ring, its link, the round
            before = (id(waiting), (place - 1) % n, number)
            sending = label._replace(round=rounds[place])
            self.send(
                box, ranks[place], ranks[(place + 1) % n], size, self.now, sending, lambda _: finish_transfer(place)
            )
            self.receive(before, self.now, lambda _: finish_transfer(place))

        def finish_transfer(place: int) -> None:
            waiting[place] -= 1
            if not waiting[place]:
                next_round(place)

        for place in range(n):
            next_round(place)


class Wait:
    """Tracks the completion time of a request that consists of several `parts`, such as sends and receives."""

    def __init__(self, parts: int, at: float) -> None:
        self.parts = parts
        self.done_at: float | None = None if parts else at
        self.then: Done | None = None

    def part(self, time: float) -> None:
        """Record that one of the request's sends or receives completed at `time`.

        After the last one, the request is complete and its callback `then` is called.
        """
        self.parts -= 1
        if not self.parts:
            self.done_at = time
            if self.then is not None:
                self.then(time)
