"""Checks for sharded DTensors: different shards must not be averaged, and one shard does not determine the norm.

A group is given as axis -> the global ranks along it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.dtensors import shards
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent


def find_unsharded_leaves(
    dtensors: Mapping[str, Any], paths: frozenset[str], group: Mapping[AxisName, Sequence[int]]
) -> Sent:
    """Return, for each axis along which some DTensor is sharded, the leaves that are not sharded along it.

    A sharded mesh dim whose ranks match no axis of `group` is keyed by its name in parentheses.
    """
    axes = {frozenset(ranks): axis for axis, ranks in group.items()}
    parts: dict[AxisName, set[str]] = {}
    for path, leaf in dtensors.items():
        for dim, ranks in shards(leaf).items():
            parts.setdefault(axes.get(ranks, f"({dim})"), set()).add(path)
    return {axis: paths - cut for axis, cut in parts.items()}


def check_shards_not_averaged(
    pipeline: Pipeline, dtensors: Mapping[str, Any], sent: Sent, group: Mapping[AxisName, Sequence[int]]
) -> None:
    """Raise if `pipeline` would average different parts of a DTensor.

    Raises:
        PipelineError: the message names the leaf, the ranks, and the group to pass.
    """
    for axis, paths in sent.items():
        along = frozenset(group.get(axis, ()))
        for path, leaf in dtensors.items():
            for dim, ranks in shards(leaf).items():
                if path in paths and len(along & ranks) > 1:
                    raise PipelineError(
                        f"leaf {path!r} is a DTensor sharded along {dim!r}: the ranks {sorted(along & ranks)} hold "
                        f"different shards of it, and {pipeline.as_typed} would average those; synchronize only the "
                        'ranks that hold the same shard: pass group=mesh["replicate"], or select the mesh dim in the '
                        'reducer, as in ring_reduce(axis="replicate")'
                    )
