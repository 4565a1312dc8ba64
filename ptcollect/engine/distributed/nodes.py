"""Decides which ranks share a node, under any launcher or none.

Ranks share a node only if they are on one machine, by its host name and boot id. Variables are inherited by nested
launchers, so they never join machines. They can only divide one, as when nodes are emulated on a single host:

* Ranks that differ in ``GROUP_RANK``, or else ``NODE_RANK`` or ``SLURM_NODEID``, are on different nodes.
* Without ``GROUP_RANK``, a machine that has more ranks than ``LOCAL_WORLD_SIZE`` is cut at its multiples.
  A size of 1 cuts nothing in a group of several machines, because launchers that isolate each GPU export it.

A subgroup cannot count the ranks of a machine. It cuts at the same global ranks as the world would, unless its members
have evidence that ``LOCAL_WORLD_SIZE`` counts a whole machine whose ranks may not be consecutive.
"""

from __future__ import annotations

import itertools
import os
import socket
import struct
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ptcollect.foundation.value import fingerprint
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.control import gather_records
from ptcollect.stages.comm.nodes import Nodes

_NODE_NAMES = ("GROUP_RANK", "NODE_RANK", "SLURM_NODEID")
_MACHINE_SIZES = (
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    "MPI_LOCALNRANKS",
    "MV2_COMM_WORLD_LOCAL_SIZE",
    "SLURM_STEP_TASKS_PER_NODE",
)
_RECORD = struct.Struct("<Qqq?QB")


class Placement(NamedTuple):
    """The location of one rank, according to its machine's identity and the launcher's environment variables."""

    host: int
    """A digest of the machine and of the launcher's name for the node."""
    local_size: int = 0
    """``LOCAL_WORLD_SIZE`` if it may divide the host, otherwise 0."""
    local_rank: int = -1
    """``LOCAL_RANK``, or -1."""
    is_whole_host: bool = False
    """Whether the launcher says that `local_size` counts all ranks of the host."""
    machine: int = 0
    """A digest of the machine alone."""
    name_index: int = 0
    """Which variable of `_NODE_NAMES` holds the launcher's name for the node."""


def identify_machine() -> str:
    """Return a text that is equal only for processes on one machine. Host names alone are not unique."""
    boot_id = ""
    with suppress(OSError):  # Linux only
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{socket.gethostname()} {boot_id}"


def read_placement(environment: Mapping[str, str]) -> Placement:
    """Return the placement of this process, whose launcher has set `environment`."""
    name_index = next((index for index, each in enumerate(_NODE_NAMES) if each in environment), 0)
    name, machine = environment.get(_NODE_NAMES[name_index], ""), identify_machine()
    placement = Placement(_compute_digest(f"{name} {machine}"), machine=_compute_digest(machine), name_index=name_index)
    size, rank = environment.get("LOCAL_WORLD_SIZE", ""), environment.get("LOCAL_RANK", "")
    if "GROUP_RANK" in environment or not size.isdecimal():
        return placement
    machine_sizes = [environment.get(each, "").partition("(")[0] for each in _MACHINE_SIZES]  # Slurm writes "8(x2)"
    is_whole_host = "NODE_RANK" in environment or size in machine_sizes
    local_rank = int(rank) if rank.isdecimal() else -1
    return placement._replace(local_size=int(size), local_rank=local_rank, is_whole_host=is_whole_host)


def _compute_digest(text: str) -> int:
    return int.from_bytes(fingerprint(text)[:8], "little")


def describe_placement() -> str:
    """Return the host name and the environment variables that determine this rank's node, for error messages."""
    variables = [f"{name}={os.environ[name]}" for name in (*_NODE_NAMES, "LOCAL_WORLD_SIZE") if name in os.environ]
    return ", ".join([f"host {socket.gethostname()!r}", *variables])


def group_by_node(placements: Mapping[int, Placement]) -> Nodes:
    """Group ranks by node. `placements` maps each member's global rank to its location, in group rank order.

    >>> group_by_node(
    ...     {rank: Placement(host=rank % 2, local_size=2) for rank in range(4)}
    ... ).ranks
    ((0, 2), (1, 3))
    >>> group_by_node(
    ...     {rank: Placement(host=0, local_size=2) for rank in (1, 2, 3)}
    ... ).ranks
    ((0,), (1, 2))
    """
    by_host: dict[int, list[Placement]] = defaultdict(list)
    for each in placements.values():
        by_host[each.host].append(each)
    has_blocks = _may_be_consecutive(placements)
    divided = {host for host, members in by_host.items() if has_blocks or _exceeds_local_size(members)}
    machine_count = len({each.machine for each in placements.values()})
    are_isolated = machine_count > 1 and all(each.local_size == 1 for each in placements.values())
    if are_isolated:
        divided.clear()
    labels = [
        (each.host, rank // each.local_size if each.local_size and each.host in divided else 0)
        for rank, each in placements.items()
    ]
    nodes = Nodes(labels, has_siblings=all(b - a > 1 for a, b in itertools.pairwise(sorted(placements))))
    nodes.has_isolated_ranks = are_isolated
    if 1 < machine_count < len(nodes.ranks):
        name_index = max(each.name_index for each in placements.values())
        nodes.divided_by = _NODE_NAMES[name_index] if len(by_host) > machine_count else "LOCAL_WORLD_SIZE"
    return nodes


def _may_be_consecutive(placements: Mapping[int, Placement]) -> bool:
    """Return whether `placements` are consistent with nodes of ``LOCAL_WORLD_SIZE`` consecutive ranks each."""
    size, *other_sizes = {each.local_size for each in placements.values()}
    if other_sizes or not size:
        return False
    hosts: dict[int, int] = {}
    for rank, each in placements.items():
        is_misplaced = each.local_rank >= 0 and each.local_rank % size != rank % size
        if each.is_whole_host or is_misplaced or hosts.setdefault(rank // size, each.host) != each.host:
            return False
    return True


def _exceeds_local_size(members: Sequence[Placement]) -> bool:
    """Return whether these `members` of one host cannot all be in one node of ``LOCAL_WORLD_SIZE`` ranks."""
    size = min(each.local_size for each in members)
    local_ranks = [each.local_rank for each in members if each.local_rank >= 0]
    return len(members) > size or len(set(local_ranks)) < len(local_ranks) or max(local_ranks, default=0) >= size


async def agree_on_nodes(comm: Comm, global_ranks: Sequence[int]) -> Nodes:
    """All-gather the ranks' locations, and return which ranks share a node. All ranks get the same result."""
    records = await gather_records(_RECORD.pack(*read_placement(os.environ)), comm)
    placements = (Placement(*_RECORD.unpack(record)) for record in records)
    return group_by_node(dict(zip(global_ranks, placements, strict=True)))
