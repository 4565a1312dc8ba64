"""Measures the bus bandwidth of the backend's collectives while all ranks send, which can be far below one pair's."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

from ptcollect.engine.distributed.nodes import Placement, group_by_node, read_placement
from ptcollect.measure.devices import CPU, read_clock, wait_for_ranks
from ptcollect.measure.gather import gather_json

HOST_BUCKET, DEVICE_BUCKET = 24 << 20, 128 << 20  # bytes, as in the short names
_LONG_ENOUGH = 0.25  # seconds of an all-reduce at which the buffer stops growing
_PASSES = {"all_reduce": 2, "all_to_all": 1, "all_gather": 1}

Groups = list[list[int]]
"""Groups of equal size that hold every rank once."""


@dataclass(frozen=True)
class BusRates:
    """Bytes per second that a rank sends, as nccl-tests counts them: (n - 1) / n of the buffer in each pass."""

    bytes: int
    """The size of the buffer: a bucket, or less on a slow link."""
    all_reduce: float
    all_to_all: float
    all_gather: float


def find_levels(device: torch.device = CPU) -> dict[str, Groups]:
    """Return the rank groups for measuring intra-node (``"inside"``) and inter-node (``"between"``) bandwidth.

    All ranks must call this. A key is omitted if its groups would have only one rank. If the nodes differ in size, each
    rank counts as a node.
    """
    placements = [Placement(*fields) for fields in gather_json(read_placement(os.environ), device)]
    nodes = group_by_node(dict(enumerate(placements)))
    if nodes.smallest != nodes.largest:
        return {"between": [list(range(len(placements)))]}
    levels = {"inside": nodes.ranks, "between": tuple(zip(*nodes.ranks, strict=True))}
    return {level: [list(group) for group in groups] for level, groups in levels.items() if len(groups[0]) > 1}


def measure_collectives(
    groups: Groups,
    repeats: int,
    track: Callable[[Sequence[Any], str], Iterable[Any]],
    device: torch.device = CPU,
    timeout: timedelta | None = None,
) -> BusRates:
    """Run each collective in all `groups` at once. All ranks call this, and all get the slowest group's rates.

    Args:
        groups: a level of `find_levels`.
        repeats: the timed calls of each collective, whose median counts.
        track: yields the items that it is given, and shows the progress.
        device: where the tensors are.
        timeout: of the process groups that this creates.
    """
    group = None
    if len(groups) > 1:
        group, _ = dist.new_subgroups_by_enumeration(groups, timeout=timeout)  # type: ignore[no-untyped-call]
    ranks = len(groups[0])
    time_call = partial(_time_collective, group=group, device=device)
    bucket = HOST_BUCKET if device.type == "cpu" else DEVICE_BUCKET
    sizes = [max((bucket >> shift) // (16 * ranks), 1) * 16 * ranks for shift in range(7, -1, -1)]  # aligned chunks
    for name in _PASSES:  # the first call connects
        time_call(name, sizes[0])
    # One slow call may be an outlier.
    slow_sizes = (size for size in sizes[:-1] if all(time_call("all_reduce", size) > _LONG_ENOUGH for _ in range(2)))
    size = next(slow_sizes, sizes[-1])
    rates = {
        name: passes * (ranks - 1) / ranks * size / median(time_call(name, size) for _ in range(repeats))
        for name, passes in track(list(_PASSES.items()), "collectives")
    }
    if group is not None:
        dist.destroy_process_group(group)
    return BusRates(size, **rates)


def _time_collective(name: str, size: int, group: dist.ProcessGroup | None, device: torch.device) -> float:
    """Return the seconds of a collective on `size` bytes, on the slowest rank of the world."""
    source, result = torch.ones(2, size // 4, dtype=torch.float32, device=device)
    all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # the name in older releases
    calls: dict[str, Callable[..., object]] = {
        "all_reduce": partial(dist.all_reduce, source),
        "all_to_all": partial(dist.all_to_all_single, result, source),
        "all_gather": partial(all_gather, result, source.chunk(dist.get_world_size(group))[0]),
    }
    wait_for_ranks(device)
    start = read_clock(device)
    calls[name](group=group)
    seconds = torch.tensor([read_clock(device) - start], device=device)
    dist.all_reduce(seconds, op=dist.ReduceOp.MAX)
    return float(seconds)
