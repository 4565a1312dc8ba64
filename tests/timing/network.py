"""A network between virtual ranks that delivers a message only when it is told to.

It checks that both ends of each message mean the same elements. Transports differ in how they match messages:

- ``"gloo"``: by peer and tag. A send ends when it is received, as in shared memory too.
- ``"sockets"``: by peer and tag. A send ends at once.
- ``"nccl"``: by peer and order. A rank's transfers run one after another, and only control messages have tags.
"""

from collections import Counter, defaultdict, deque
from typing import NamedTuple

import torch

from ptcollect.stages.comm.requests import AllReduce, Collective, Packet


class Meaning(NamedTuple):
    """What one end of a message takes it for."""

    stage: str
    leaf: str
    task: tuple
    numel: int
    nbytes: int


class Channel(NamedTuple):
    group: range
    sender: int | None
    """None for the group's all-reduces."""
    receiver: int | None
    tag: int | None


def locate_task(task):
    """Return the index of `task` and of its ancestors in their forks, without the help of its tag."""
    return () if task.parent is None else (*locate_task(task.parent.parent), task.index)


class Transfer:
    """A request that a rank has posted."""

    def __init__(self, rank, request, task, stream):
        self.rank, self.request, self.task = rank, request, locate_task(task)
        self.stream = stream
        """The queue of the rank's unfinished device transfers; None on the host."""
        self.open_ends = 0
        self.answer = {}

    @property
    def is_done(self):
        return self.open_ends == 0

    @property
    def is_running(self):
        return self.stream is None or self.stream[0] is self

    def describe(self, numel, nbytes):
        return Meaning(self.request.about.stage, self.request.about.leaf, self.task, numel, nbytes)

    def close_end(self):
        self.open_ends -= 1
        if self.is_done and self.stream is not None:
            self.stream.popleft()

    def result(self):
        return self.answer

    def __str__(self):
        about = self.request.about
        return f"{about.stage} of {about.leaf!r} in task {self.task}, at {self.request.origin}"


class End(NamedTuple):
    """One send, one receive, or one rank's part in an all-reduce."""

    transfer: Transfer | None
    """None for a send that has ended already."""
    meaning: Meaning
    data: torch.Tensor


class Network:
    def __init__(self, transport):
        self.transport = transport
        self.streams = defaultdict(deque)
        self.waiting = defaultdict(dict)  # channel -> number of the message -> rank -> its end
        self.counts = Counter()
        self.complete = {}  # channel -> the messages of which all ends are posted, oldest first

    def post(self, rank, group, request, task):
        """Start `request` among the ranks `group`, and return its `Transfer`."""
        on_device = self.transport == "nccl" and not request.control
        if isinstance(request, Collective):
            request = request.as_exchange()
        transfer = Transfer(rank, request, task, self.streams[rank] if on_device else None)
        if isinstance(request, AllReduce):
            values = request.read()
            meaning = transfer.describe(values.numel(), values.nbytes)
            self.add_end(Channel(group, None, None, None), rank, End(transfer, meaning, values))
        else:
            self.post_exchange(transfer, group, None if on_device else task.tag)
        if on_device and not transfer.is_done:
            transfer.stream.append(transfer)
        return transfer

    def post_exchange(self, transfer, group, tag):
        request, rank = transfer.request, transfer.rank
        for peer, (numel, nbytes) in request.receive.items():
            buffer = request.places.get(peer)
            if buffer is None:
                buffer = torch.empty(nbytes, dtype=torch.uint8)
            transfer.answer[peer] = Packet(buffer, numel)
            if nbytes:
                end = End(transfer, transfer.describe(numel, nbytes), buffer)
                self.add_end(Channel(group, group[peer], rank, tag), rank, end)
        for peer, packet in request.send.items():
            if packet.data.nbytes:
                meaning = transfer.describe(packet.numel, packet.data.nbytes)
                is_eager = self.transport == "sockets"
                end = End(None, meaning, packet.data.clone()) if is_eager else End(transfer, meaning, packet.data)
                self.add_end(Channel(group, rank, group[peer], tag), rank, end)

    def add_end(self, channel, rank, end):
        if end.transfer is not None:
            end.transfer.open_ends += 1
        self.counts[channel, rank] += 1
        number = self.counts[channel, rank]
        ends = self.waiting[channel].setdefault(number, {})
        for other, known in ends.items():
            assert known.meaning == end.meaning, (
                f"rank {other}'s {known.meaning} is matched with rank {rank}'s {end.meaning}"
            )
        ends[rank] = end
        if len(ends) == (len(channel.group) if channel.sender is None else 2):
            self.complete.setdefault(channel, deque()).append(self.waiting[channel].pop(number))

    def list_ready_channels(self):
        """Return the channels whose next message can be delivered."""
        if self.transport != "nccl":
            return list(self.complete)
        return [
            channel
            for channel, messages in self.complete.items()
            if all(end.transfer.is_running for end in messages[0].values())
        ]

    def deliver(self, channel):
        """Deliver the next message of `channel`. Only now are its bytes read, so an early overwrite shows."""
        ends = self.complete[channel].popleft()
        if not self.complete[channel]:
            del self.complete[channel]
        if channel.sender is None:
            sum_in_rank_order([ends[rank] for rank in channel.group])
        else:
            ends[channel.receiver].data.copy_(ends[channel.sender].data)
        for end in ends.values():
            if end.transfer is not None:
                end.transfer.close_end()

    def list_unmatched(self):
        return [
            end.meaning for messages in self.waiting.values() for ends in messages.values() for end in ends.values()
        ]


def sum_in_rank_order(ends):
    total = ends[0].data.clone()
    for end in ends[1:]:
        total += end.data
    for end in ends:
        end.transfer.request.write(total)
        end.transfer.answer = end.transfer.request.tensor
