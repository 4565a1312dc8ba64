r"""Measures the bandwidth, latency and per-message overhead between ranks, with the process group's own messages.

The model: a message of m bytes takes :math:`latency + message\_overhead + m / bandwidth`, and occupies its sender for
all of that but the latency.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d  # P2POp rejects a dist.isend that a profiler has wrapped

from ptcollect.measure.devices import CPU, read_clock, wait_for_ranks
from ptcollect.measure.tournament import schedule_round_robin

SMALL = 8  # bytes
BURST = 64  # messages
FIRST_LARGE, LAST_LARGE = 1 << 20, 16 << 20  # bytes
LONG_ENOUGH = 0.05  # seconds: a shaped link lets the first megabyte pass as a burst
ALL_AT_A_TIME = 16  # up to this many ranks, pairs are measured one at a time; above it, concurrently

Matrix = list[list[float | None]]
"""``matrix[source][destination]``, None on the diagonal."""


@dataclass(frozen=True)
class MeasuredLink:
    """The measured bandwidth, latency and per-message overhead between all ranks, as `plan` needs them."""

    bandwidth: Matrix
    """The median one-way rate in bytes per second, without traffic in the opposite direction."""
    latency: Matrix
    """The median time in seconds from when both ranks are ready until a message has arrived."""
    message_overhead: float
    """Seconds by which each further small message delays those behind it; the median over all pairs."""

    def limit(self, rank_bytes: list[int]) -> float:
        """Return a lower bound on the time, in seconds, for every rank i to send ``rank_bytes[i]`` bytes.

        The bound assumes that each rank uses its fastest link.
        """
        rates = [max(rate for rate in row if rate is not None) for row in self.bandwidth]
        return max(sent / rate for sent, rate in zip(rank_bytes, rates, strict=True))


def measure_link(
    repeats: int, track: Callable[[Sequence[Any], str], Iterable[Any]], device: torch.device = CPU
) -> MeasuredLink:
    """Measure the link between every pair of ranks of the default group, which needs at least two ranks.

    All ranks must call this, and all get the result.

    Args:
        repeats: the number of timings of large messages; small messages are timed four times as often.
        track: yields the items that it is given, and shows the progress.
        device: where the tensors are.

    Returns:
        A `MeasuredLink`.
    """
    rank, n = dist.get_rank(), dist.get_world_size()
    # bandwidth, latency and overhead, of this rank's own messages; the other rows stay 0
    tables = torch.zeros(3, n, n, dtype=torch.float64)
    for peer in track(list_peers(rank, n), "links"):
        wait_for_ranks(device)
        if peer is not None:
            tables[:, rank, peer] = torch.tensor(_measure_pair(peer, repeats, device), dtype=torch.float64)
    dist.all_reduce(tables := tables.to(device))
    bandwidth, latency, overheads = tables.cpu()
    off_diagonal = ~torch.eye(n, dtype=torch.bool)
    return MeasuredLink(_to_matrix(bandwidth), _to_matrix(latency), float(overheads[off_diagonal].median()))


def list_peers(rank: int, n: int) -> list[int | None]:
    """Return the peer that `rank` is paired with in each measurement round, or None for a round in which it is idle."""
    if n > ALL_AT_A_TIME:
        return list(schedule_round_robin(rank, n))
    return [sum(pair) - rank if rank in pair else None for pair in itertools.combinations(range(n), 2)]


def _to_matrix(table: Tensor) -> Matrix:
    return [[None if i == j else number for j, number in enumerate(row)] for i, row in enumerate(table.tolist())]


# One pair -----------------------------------------------------------------------------------------------------------


def _measure_pair(peer: int, repeats: int, device: torch.device) -> tuple[float, float, float]:
    """Return the bandwidth, latency and overhead of messages to `peer`, which must call this at the same time."""
    swaps = [_time_exchange(peer, device) for _ in range(4 * repeats + 1)][1:]  # the first one wakes both sides up
    first = dist.get_rank() < peer
    bandwidth = overhead = 0.0
    for is_sender in (first, not first):
        if is_sender:
            bandwidth, overhead = _run_sender(peer, repeats, device)
        else:
            _run_receiver(peer, device)
    return bandwidth, max(0.0, median(swaps) - overhead), overhead


def _time_exchange(peer: int, device: torch.device) -> float:
    """Time a simultaneous send and receive of a small message with `peer`, and return the seconds.

    Reducers exchange messages in the same way. The result is the round-trip time, because gloo sends a message only
    after it is notified that the receive is posted.
    """
    content = torch.ones(SMALL, dtype=torch.uint8, device=device)
    batch = [_receive(torch.empty_like(content), peer), _send(content, peer)]
    start = read_clock(device)
    _run_batches(batch)
    return read_clock(device) - start


def _run_sender(peer: int, repeats: int, device: torch.device) -> tuple[float, float]:
    """Send timed messages to `peer`, and return the link's bandwidth and per-message overhead.

    The peer must run `_run_receiver`, which is told the message sizes in advance and acknowledges the messages.
    """
    _time_messages(peer, SMALL, 1, device)  # the first one wakes both sides up
    singles = [_time_messages(peer, SMALL, 1, device) for _ in range(4 * repeats)]
    bursts = [_time_messages(peer, SMALL, BURST, device) for _ in range(4 * repeats)]
    size = FIRST_LARGE
    while (seconds := _time_messages(peer, size, 1, device)) < LONG_ENOUGH and size < LAST_LARGE:
        size *= 4
    seconds = median([seconds, *(_time_messages(peer, size, 1, device) for _ in range(repeats - 1))])
    _announce(peer, 0, 0, device)
    # Subtract minima: an occasional wake-up delay of a millisecond would swamp the microseconds of a message.
    overhead = max(0.0, (min(bursts) - min(singles)) / (BURST - 1))
    return size / max(seconds - min(singles), 1e-9), overhead


def _time_messages(peer: int, size: int, count: int, device: torch.device) -> float:
    """Send `count` messages of `size` bytes, and return the seconds until the peer's acknowledgment arrives."""
    _announce(peer, size, count, device)
    messages = [[_send(torch.ones(size, dtype=torch.uint8, device=device), peer)]] * count
    answer = [_receive(torch.empty(SMALL, dtype=torch.uint8, device=device), peer)]
    _run_batches(answer)  # the receiver is ready
    start = read_clock(device)
    _run_batches(*messages)
    _run_batches(answer)
    return read_clock(device) - start


def _announce(peer: int, size: int, count: int, device: torch.device) -> None:
    _run_batches([_send(torch.tensor([size, count], device=device), peer)])


def _run_receiver(peer: int, device: torch.device) -> None:
    """Receive and acknowledge the messages that `_run_sender` announces on `peer`, until it announces a count of 0."""
    announcement = torch.zeros(2, dtype=torch.int64, device=device)
    answer = _send(torch.zeros(SMALL, dtype=torch.uint8, device=device), peer)
    while True:
        _run_batches([_receive(announcement, peer)])
        size, count = announcement.tolist()
        if count == 0:
            return
        # Touch the pages first, like the engine's reused buffers: page faults cost more than a fast link.
        buffers = [torch.ones(size, dtype=torch.uint8, device=device) for _ in range(count)]
        # One batch: in a stream, a separate answer would wait behind the receives, which wait for the answer.
        _run_batches([*(_receive(buffer, peer) for buffer in buffers), answer])
        _run_batches([answer])


def _send(tensor: Tensor, peer: int) -> dist.P2POp:
    return dist.P2POp(c10d.isend, tensor, peer)


def _receive(tensor: Tensor, peer: int) -> dist.P2POp:
    return dist.P2POp(c10d.irecv, tensor, peer)


def _run_batches(*batches: list[dist.P2POp]) -> None:
    """Start all `batches`, and wait for them. Outside a batch, NCCL would create a communicator for each pair."""
    for work in [work for batch in batches for work in dist.batch_isend_irecv(batch)]:
        work.wait()
