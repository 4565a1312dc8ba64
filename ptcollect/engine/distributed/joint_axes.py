"""The ranks along several dims of a device mesh, which get a private group as those of one dim do.

torch has no process group for them, and creating one would need all ranks of the world. A private group only needs a
store, so they meet in that of the default group.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.distributed_c10d import PrefixStore, Store

from ptcollect.engine.distributed.process_groups import Members
from ptcollect.errors import PipelineError
from ptcollect.foundation.torch_internals import groups
from ptcollect.foundation.value import fingerprint

_mesh_counts: WeakKeyDictionary[Any, Counter[str]] = WeakKeyDictionary()
"""The default group -> the names and ranks of a mesh -> the number of such meshes that have been used."""


class MeshGrid:
    """The global ranks of a mesh with several dims, and this rank's `dims` in it."""

    def __init__(self, mesh: DeviceMesh, dims: Sequence[Members]) -> None:
        self._dims = {members.axis: members for members in dims}
        self._ranks = mesh.mesh.tolist()
        self._coordinate = dict(zip(self._dims, mesh.get_coordinate() or (), strict=True))
        counts = _mesh_counts.setdefault(dist.group.WORLD, Counter())
        description = f"{list(self._dims)} {self._ranks}"
        counts[description] += 1
        self.number = counts[description]
        """Tells equal meshes apart, because their ranks have no group in common. The consistency check compares it."""
        self._name = f"{fingerprint(description).hex()}/{self.number}"

    def join_dims(self, axis: tuple[str, ...]) -> JointMembers:
        """Return the members of the joint `axis` that includes this rank."""
        index = tuple(slice(None) if name in axis else at for name, at in self._coordinate.items())
        in_mesh_order = [name for name in self._dims if name in axis]
        grid = torch.tensor(self._ranks, device="cpu")[index].permute([in_mesh_order.index(name) for name in axis])
        for position, name in enumerate(axis):
            grid = self._order_as_group(grid, position, name)
        global_ranks = tuple(grid.flatten().tolist())
        first = self._dims[axis[0]]
        rank = global_ranks.index(first.global_ranks[first.rank])
        return JointMembers(axis, first.group, rank, global_ranks, f"{self._name}/{global_ranks[0]}")

    def _order_as_group(self, grid: torch.Tensor, position: int, name: str) -> torch.Tensor:
        """Reorder dim `position` of `grid`. A rank's index is that in the dim's group, whose ranks torch sorts."""
        members = self._dims[name]
        lines = grid.movedim(position, -1).reshape(-1, members.size)
        orders = lines.argsort(1)
        if not bool((orders == orders[0]).all()):
            raise PipelineError(
                f"axis: expected the ranks of all lines along {name!r} to be in the same order, got {lines.tolist()}; "
                "build the mesh with init_device_mesh, or chain a stage for each dim"
            )
        own_line = next(line for line in lines.tolist() if members.global_ranks[0] in line)
        return grid.index_select(position, torch.tensor(list(map(own_line.index, members.global_ranks)), device="cpu"))


@dataclass(frozen=True)
class JointMembers(Members):
    """The ranks of a joint axis. `group` is that of its first dim, which gives the backends and the timeout."""

    store_name: str

    @cached_property
    def store(self) -> Store:
        return PrefixStore(f"ptcollect/joint/{self.store_name}", groups.get_store(dist.group.WORLD))

    @property
    def joint_name(self) -> str:
        return self.store_name
