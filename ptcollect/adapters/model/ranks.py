"""Finding the global ranks of a process group, and the ranks that a pipeline synchronizes."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from ptcollect.engine.distributed.engine import connect
from ptcollect.engine.distributed.process_groups import Members, members_of
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.dtensors import count_shards
from ptcollect.foundation.options import Group, Peers
from ptcollect.foundation.torch_internals import exists
from ptcollect.stages.pipeline import Pipeline


def ranks_of(group: Any) -> frozenset[int]:
    """Return the global ranks of a process group; none if it is None or was destroyed."""
    return frozenset(dist.get_process_group_ranks(group) if group is not None and exists(group) else ())


def connect_ranks(pipeline: Pipeline, group: Group | None, devices: Iterable[torch.device]) -> None:
    """Connect `group` for tensors on `devices` now, so that a rank that dies before its first step is noticed."""
    is_known = dist.is_initialized() if group is None else not isinstance(group, Peers)
    if pipeline.needs_group and is_known:
        connect(group, {device for device in devices if device.type != "meta"})


def list_groups(group: Group | None) -> list[Any]:
    """Return one group for each dim of `group`."""
    return list(group.get_all_groups()) if isinstance(group, DeviceMesh) else [group]


def find_twin_groups(ranks: Collection[int]) -> list[list[int]]:
    """Partition all ranks into groups with the same spacing as `ranks`; return [] if that is impossible.

    For example, ``[0, 2]`` in a world of 4 gives ``[[0, 2], [1, 3]]``, like the slices of a mesh.
    """
    world, offsets = dist.get_world_size(), [rank - min(ranks) for rank in sorted(ranks)]
    groups, covered = [], set[int]()
    for first in range(world):
        if first not in covered:
            groups.append([first + offset for offset in offsets])
            covered.update(groups[-1])
    return groups if len(groups) * len(ranks) == len(covered) == world and sorted(ranks) in groups else []


def drop_shard_dims(group: Group | None, shard: str) -> Group | None:
    """Return the submesh of `group` whose ranks all hold the model shard `shard`, by dropping the sharding dims."""
    dims = (group.mesh_dim_names or ()) if isinstance(group, DeviceMesh) else ()
    replica_dims = tuple(dim for dim in dims if dim not in count_shards(shard))
    return group[replica_dims] if isinstance(group, DeviceMesh) and 0 < len(replica_dims) < len(dims) else group


def find_peers(pipeline: Pipeline, group: Group | None) -> frozenset[int]:
    """Return the global ranks whose tensors `pipeline` combines with this rank's, directly or through others."""
    return find_ranks_along(pipeline._traits.sent_dims, group)


def find_ranks_along(axes: Collection[AxisName], group: Group | None) -> frozenset[int]:
    """Return the global ranks of this rank's submesh of `group` along the dims `axes`.

    Dims that are not torch.distributed process groups are ignored.
    """
    dims = members_of(group) if axes and dist.is_initialized() else []
    used = [dim for dim in dims if type(dim) is Members and (None in axes or dim.axis in axes)]
    if isinstance(group, DeviceMesh) and len(used) > 1:
        position = zip(dims, group.get_coordinate() or (), strict=True)
        index = tuple(slice(None) if dim in used else at for dim, at in position)
        return frozenset(group.mesh[index].flatten().tolist())
    return frozenset(rank for dim in used for rank in dim.global_ranks)
