"""Switching off FSDP2's all-reduce between replicas, or restricting it to a subgroup.

FSDP2 runs that all-reduce under HSDP and ``replicate_with_fsdp``.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from ptcollect.adapters.model.conflicts import refuse_unsent
from ptcollect.adapters.model.layout import ModelLayout
from ptcollect.adapters.model.ranks import find_twin_groups, ranks_of
from ptcollect.adapters.nodes import join_subgroup
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.tree import Leaves


def exclude_from_all_reduces(layout: ModelLayout, ranks: frozenset[int], sent: Leaves, undo: ExitStack) -> None:
    """Keep FSDP from averaging between `ranks`, for a pipeline that sends `sent`. All ranks must call this.

    If `ranks` are only some of the replicas, such as one of each node, FSDP still averages within the nodes.

    Raises:
        PipelineError: another pipeline has done so, a trained parameter is not sent, or `ranks` do not divide the
            replicas evenly.
    """
    for name, unit in layout.units.items():
        replicas = ranks_of(unit.mesh_replicate_group)
        if len(replicas & ranks) < 2:
            continue
        if unit.replicate_group is not unit.mesh_replicate_group:
            raise PipelineError(
                f"another pipeline already synchronizes the replicas of {name!r}; call remove() on its handle first"
            )
        refuse_unsent(f"the FSDP module {name!r}", unit.list_shards(), sent, layout.parameters.items())
        undo.push(unit.confine_all_reduce(None if replicas <= ranks else _join_complement(ranks, replicas)))


def _join_complement(ranks: frozenset[int], replicas: frozenset[int]) -> Any:
    """Create and return the subgroup of `replicas` that FSDP still averages once a pipeline synchronizes `ranks`.

    If the replicas are arranged in a grid in which `ranks` is one row, the subgroup is this rank's column.
    """
    lines = find_twin_groups(ranks)
    grids = [[line for line in lines if {*line} <= {*members}] for members in find_twin_groups(replicas)]
    if not grids or any(len(grid) * len(ranks) != len(replicas) for grid in grids):
        raise PipelineError(
            f"expected a group that evenly divides the ranks {sorted(replicas)}, which hold the same shard, got "
            f'{sorted(ranks)}; pass group=mesh["replicate"]'
        )
    return join_subgroup([list(column) for grid in grids for column in zip(*grid, strict=True)])
