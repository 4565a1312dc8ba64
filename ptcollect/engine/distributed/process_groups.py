"""Describes each dimension of the user's process group, device mesh or `Peers` as a `Members` object."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.distributed_c10d import PrefixStore, Store

from ptcollect.engine.distributed.launchers import refuse_missing_group
from ptcollect.engine.distributed.routes import find_route
from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.options import Group, Peers
from ptcollect.foundation.torch_internals import exists, groups
from ptcollect.stages.comm.context import Axis

ALONE = Peers(("this process",), "this process", "localhost:0/unused")
"""A group of one, which never connects to its store."""
used_group = threading.Event()
"""Set once a group of torch.distributed has been used. From then on, a call without one is a mistake."""


@dataclass(frozen=True)
class Members:
    """The ranks of a process group, or of one dim of a device mesh, and this rank's index among them."""

    axis: AxisName
    group: Any
    rank: int
    global_ranks: tuple[int, ...]

    @cached_property
    def size(self) -> int:
        """Number of ranks."""
        return len(self.global_ranks)

    @property
    def joint_name(self) -> str | None:
        """A name that the members share, if they are not the ranks of `group`; see `JointMembers`."""
        return None

    @property
    def identity(self) -> tuple[str, tuple[int, ...]]:
        """A key that identifies the group, and is the same on all its members."""
        return self.group.group_name if type(self) is Members else "", self.global_ranks

    @property
    def timeout(self) -> timedelta:
        """The group's current timeout."""
        return groups.get_timeout(self._options)

    @cached_property
    def _options(self) -> Any:
        return groups.get_options(self.group, next(iter(self.backends)))

    @property
    def patience(self) -> timedelta:
        """How long members wait for one another to connect."""
        return self.timeout

    @property
    def host(self) -> str:
        """The local address on which gloo listens; an empty string selects torch's default."""
        return ""

    @property
    def exist(self) -> bool:
        """Whether the group has not been destroyed."""
        return exists(self.group)

    @cached_property
    def store(self) -> Store:
        """The store that the members use for rendezvous."""
        return groups.get_store(self.group)

    @cached_property
    def backends(self) -> dict[str, str]:
        """Device type -> the name of the group's backend for it."""
        return groups.backends(self.group)

    def backend(self, device: torch.device) -> str:
        """Return the backend for tensors on `device`. The fallback is gloo, through host memory."""
        name = self.backends.get(device.type, "gloo")
        return name if device.type != "cpu" and groups.is_supported_backend(name) else "gloo"

    def find_lost_neighbor(self) -> int | None:
        """Return an adjacent rank whose connection in the user's group has closed. Only gloo can tell.

        Checking neighbors suffices: some lost rank has a live neighbor, which then notifies all other ranks.
        """
        if type(self) is not Members or self.backends.get("cpu") != "gloo":
            return None
        neighbors = sorted({(self.rank - 1) % self.size, (self.rank + 1) % self.size} - {self.rank})
        return next((peer for peer in neighbors if groups.is_peer_closed(self.group, peer)), None)

    def named(self, rank: int) -> str:
        """Return the name of group rank `rank` for use in error messages."""
        other = self.global_ranks[rank]
        return f"rank {rank}" if other == rank else f"rank {rank} (global rank {other})"


class Invited(Members):
    """The members of a `Peers` group, which exists outside of torch.distributed."""

    group: Peers

    @property
    def timeout(self) -> timedelta:
        return timedelta(seconds=self.group.timeout)

    @property
    def patience(self) -> timedelta:
        return self.timeout if self.group.connect is None else timedelta(seconds=self.group.connect)

    @property
    def host(self) -> str:  # torch would resolve the host name, which gives 127.0.1.1 on Debian
        store: Any = self.store
        return self.group.host or find_route(store.underlying_store.host).source

    @property
    def exist(self) -> bool:
        return True

    @cached_property
    def store(self) -> Store:
        address, _, prefix = self.group.store.partition("/")
        return PrefixStore(prefix, _connect_to_store(address, self.patience))

    @cached_property
    def backends(self) -> dict[str, str]:
        return {"cpu": "gloo"}

    def named(self, rank: int) -> str:
        return f"rank {rank} ({self.group.names[rank]})"


@dataclass(frozen=True)
class Unregistered(Members):
    """The members of a process group that is not registered with torch.distributed, such as torchft's."""

    given: dist.ProcessGroup

    @property
    def exist(self) -> bool:
        return groups.find_unregistered_group(self.given) is self.group


class BareGloo(Members):
    """The members of a `ProcessGroupGloo` that no ProcessGroup wraps. It has no store, so it is used directly."""

    @property
    def exist(self) -> bool:
        return True

    @cached_property
    def store(self) -> Store:
        return groups.create_local_store()

    @cached_property
    def backends(self) -> dict[str, str]:
        return {"cpu": "gloo"}


def check_supported(members: Members) -> None:
    """Raise `PipelineError` if torch.distributed's group lacks the name, backend or store that ptcollect needs."""
    if type(members) is Unregistered and members.size > 1 and not members.backends:
        raise PipelineError(
            f"group: expected a process group with a backend, got {type(members.group).__name__}, which has none; "
            'make the group with backend="gloo" or "nccl"'
        )
    if type(members) is not Members:
        return
    if missing := groups.find_missing_part(members.group, must_connect=members.size > 1):
        raise PipelineError(
            f"group: expected a process group with {missing}, got {type(members.group).__name__}, a Python subclass "
            'of ProcessGroup without one; make the group with backend="gloo" or "nccl"'
        )
    if members.size > 1 and groups.is_dry_run(members.group):
        raise PipelineError(
            'group: expected ranks that ptcollect can connect to, got the backend "fake" without a shared store; leave '
            "ptcollect out of a dry run, and predict its traffic with pc.plan"
        )
    if members.size > 1 and dist.get_backend() == "mpi":  # every group inherits the default group's store
        raise PipelineError(
            'group: ptcollect connects through the store of the group, but init_process_group("mpi") creates none; '
            'use the backend "gloo" or "nccl", which also work under mpirun'
        )


def _connect_to_store(address: str, patience: timedelta) -> Store:
    """Open a new connection to the TCP store at `address`. It is not shared, because a broken one never recovers.

    Raises:
        RuntimeError: the store does not answer, for example because its host has exited.
    """
    host, _, port = address.rpartition(":")
    return groups.open_tcp_store(host.strip("[]"), int(port), is_master=False, timeout=patience)


def members_of(group: Group | None) -> list[Members]:
    """Return the `Members` of each dimension of `group`. A process without a process group counts as one rank.

    Raises:
        PipelineError: a process group is missing or has ended, or mesh dims have no names.
        ValueError: this rank is not in the mesh.
    """
    match group:
        case DeviceMesh():
            return _dims(group)
        case Peers():
            # Negative global ranks cannot collide with torch.distributed's, over which a DTensor may be sharded.
            return [Invited(None, group, group.names.index(group.me), tuple(range(-len(group.names), 0)))]
        case dist.ProcessGroupGloo():
            return [BareGloo(None, group, group.rank(), tuple(range(-group.size(), 0)))]
    if group is not None and (inner_group := groups.find_unregistered_group(group)) is not None:
        return [Unregistered(None, inner_group, inner_group.rank(), tuple(range(inner_group.size())), group)]
    if not dist.is_initialized():
        _require_single_process(group)
        return members_of(ALONE)
    world: Any = dist.group.WORLD
    return [_members(None, group or world)]


def _require_single_process(group: Group | None) -> None:
    if group is not None or used_group.is_set():
        raise PipelineError(
            "no process group: the one that this process used has been destroyed; make this call before "
            "destroy_process_group(), or call torch.distributed.init_process_group(...) again"
        )
    refuse_missing_group("first")


_twin_counts: WeakKeyDictionary[Any, int] = WeakKeyDictionary()


def join_twins(group: dist.ProcessGroup) -> Members:
    """Return the `Members` of the intra-node DDP `group`, under a new, unique axis name.

    The name must be unique because several communicators may share the group's store.
    """
    _twin_counts[group] = _twin_counts.get(group, 0) + 1
    return _members(f"twins {_twin_counts[group]}", group)


def axes_of(group: Group | None) -> dict[AxisName, Axis]:
    """Return this rank's index and the number of ranks for each dimension of `group`."""
    return {members.axis: Axis(members.rank, members.size) for members in members_of(group)}


def _dims(mesh: DeviceMesh) -> list[Members]:
    if mesh.get_coordinate() is None:
        raise ValueError(f"group: this rank is not in {mesh}; call the pipeline on the members only")
    names = mesh.mesh_dim_names
    if mesh.ndim == 1:
        return [_members(names[0] if names else None, mesh.get_group())]
    if not names:
        raise PipelineError(
            f"group: {mesh} has {mesh.ndim} dims without names; give them mesh_dim_names, or pass a 1-D mesh"
        )
    return [_members(name, mesh.get_group(name)) for name in names]


def _members(axis: AxisName, group: dist.ProcessGroup) -> Members:
    if not used_group.is_set():
        used_group.set()
    ranks = tuple(dist.get_process_group_ranks(group))
    # A subclass may define its own size: torchft registers its groups with a single rank.
    if type(group) is dist.ProcessGroup and group.size() != len(ranks):
        raise PipelineError(
            f"group: expected the {len(ranks)} ranks that it was made with, but it has been reconfigured to "
            f"{group.size()}; ptcollect cannot follow that, so destroy the group and make a new one"
        )
    return Members(axis, group, group.rank(), ranks)
