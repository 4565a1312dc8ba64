"""Process groups for ``group="nodes"``, which connects the ranks that have the same local rank on different nodes."""

from __future__ import annotations

import os
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.ranks import find_twin_groups
from ptcollect.engine.call.caller import TwinGroup
from ptcollect.engine.distributed.control import gather_nodes
from ptcollect.engine.distributed.launchers import find_launcher
from ptcollect.engine.distributed.nodes import describe_placement
from ptcollect.engine.distributed.process_groups import members_of
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import exists
from ptcollect.foundation.torch_internals.groups import defer_communicators
from ptcollect.foundation.torch_internals.models import ddp_bucketed_parameters, ddp_hooks
from ptcollect.stages.comm.nodes import make_separate_nodes

_subgroups: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()  # by default group: groups are never freed


def connect_nodes(layout: ModelLayout) -> dist.ProcessGroup:
    """Return the group of this rank and its counterparts in all other nodes. All ranks must call this.

    Raises:
        PipelineError: the nodes differ in size, or their ranks follow no pattern that a mesh could have.
    """
    # A control message, because the default group may need no NCCL communicator otherwise.
    nodes = gather_nodes('attach(group="nodes")', None)
    is_sharded = any(len(wrapper.shards) > 1 for wrapper in layout.wrappers)
    if nodes.has_isolated_ranks and nodes.largest > 1 and not is_sharded:
        warn_caller(
            'attach(group="nodes"): each rank is a replica, because LOCAL_WORLD_SIZE=1. For one replica per machine, '
            "wrap the model in DDP and export GROUP_RANK=0 on all ranks. This is harmless if that is not wanted",
            RuntimeWarning,
        )
        nodes = make_separate_nodes(dist.get_world_size())  # the checkpoints of such jobs have a replica for each rank
    counterparts = [list(ranks) for ranks in zip(*nodes.ranks, strict=False)]
    launcher = find_launcher(os.environ)
    evidence = f"under {launcher.name} (this rank has {describe_placement()})"
    # The adapters infer the nodes from one group of counterparts.
    if nodes.smallest < nodes.largest or find_twin_groups(counterparts[0]) != counterparts:
        raise PipelineError(
            'attach(group="nodes"): expected nodes with the same number of ranks, assigned consecutively or '
            f"round-robin, got {list(map(list, nodes.ranks))} {evidence}; {launcher.placement}"
        )
    if len(nodes.ranks) == 1:
        warn_caller(
            f'attach(group="nodes"): found only one node, of size {nodes.largest}, {evidence}, so the pipeline sends '
            f"nothing; {launcher.placement}, or omit group= to run the pipeline between all ranks. To emulate nodes "
            "on one machine, give the ranks of each node their own GROUP_RANK. This is harmless if one node is meant",
            RuntimeWarning,
        )
    with defer_communicators() as options:  # pipelines send on a private group
        return join_subgroup(counterparts, options)


def join_subgroup(partition: list[list[int]], options: Any = None) -> dist.ProcessGroup:
    """Return this rank's group of a `partition` of the world, on the world's device. All ranks must call this."""
    known = _subgroups.setdefault(dist.group.WORLD, {})
    if str(partition) not in known:
        timeout = members_of(None)[0].timeout
        known[str(partition)], _ = dist.new_subgroups_by_enumeration(partition, timeout, pg_options=options)  # type: ignore[no-untyped-call]  # torch's own
    group: dist.ProcessGroup = known[str(partition)]
    return group


def list_ddps_of_twins(layout: ModelLayout, ranks: frozenset[int]) -> list[Any]:
    """Return the DDP modules that average only within this rank's node and have no communication hook.

    The nodes are inferred from `ranks`, which has one rank of each node.
    """
    if len(ranks) < 2 or not layout.ddps:
        return []
    nodes = [list(node) for node in zip(*find_twin_groups(ranks), strict=True) if len(node) > 1]
    ddps = [ddp for ddp in layout.ddps if exists(ddp.process_group) and not ddp_hooks(ddp)]  # hooks may do anything
    return [ddp for ddp in ddps if dist.get_process_group_ranks(ddp.process_group) in nodes]


def find_twins(layout: ModelLayout, ranks: frozenset[int], params: Leaves) -> TwinGroup | None:
    """Return the group of ranks in this node on which DDP keeps all `params` identical, or None if there is none.

    The nodes are inferred from `ranks`, which has one rank of each node.
    """
    for ddp in list_ddps_of_twins(layout, ranks):
        if set(map(id, ddp_bucketed_parameters(ddp))).issuperset(map(id, params.values())):
            return TwinGroup(ddp.process_group, frozenset(params))
    return None
