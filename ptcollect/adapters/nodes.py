"""``group="nodes"``: the ranks that have the same place in different nodes."""

from __future__ import annotations

import os
import socket
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from ptcollect.errors import PipelineError
from ptcollect.runtime.process_groups import members_of

_subgroups: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()  # by default group: groups are never freed


def connect_nodes() -> dist.ProcessGroup:
    """Return the group of this rank and its counterparts in all other nodes. All ranks must call this.

    Raises:
        PipelineError: the nodes differ in size, or their ranks are not consecutive.
    """
    names: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(names, _name_node())
    nodes = [[rank for rank, each in enumerate(names) if each == name] for name in dict.fromkeys(names)]
    if len({len(node) for node in nodes}) > 1 or any(node[-1] - node[0] >= len(node) for node in nodes):
        raise PipelineError(
            f'attach(group="nodes"): expected nodes with equally many consecutive ranks, got {nodes}; start torchrun '
            "with the same --nproc-per-node on all of them"
        )
    return join_subgroup([list(ranks) for ranks in zip(*nodes, strict=True)])


def join_subgroup(partition: list[list[int]]) -> dist.ProcessGroup:
    """Return this rank's group of a `partition` of the world. All ranks must call this."""
    known = _subgroups.setdefault(dist.group.WORLD, {})
    if str(partition) not in known:
        known[str(partition)], _ = dist.new_subgroups_by_enumeration(partition, members_of(None)[0].timeout)  # type: ignore[no-untyped-call]  # torch's own
    group: dist.ProcessGroup = known[str(partition)]
    return group


def _name_node() -> str:
    """Return the number of this rank's torchrun agent; under other launchers, what they call its node."""
    if "GROUP_RANK" not in os.environ and "LOCAL_WORLD_SIZE" in os.environ:
        return str(dist.get_rank() // int(os.environ["LOCAL_WORLD_SIZE"]))
    variables = ("GROUP_RANK", "NODE_RANK", "SLURM_NODEID")
    return next((os.environ[name] for name in variables if name in os.environ), socket.gethostname())
