"""The user's groups, and the private ones beside them.

The engine talks over a group of its own, made by the members of the user's group when it is first needed. It can be
dropped when something fails: the peers' transfers then fail at once instead of waiting for a timeout, the user's own
group stays whole, and the next call makes another. A private group always has gloo, which carries the agreement and
whatever lies on the CPU; tensors elsewhere go by the backend that the user's group has for their device.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.distributed_c10d import PrefixStore, Store

from ptcollect import torch_internals
from ptcollect.comm.context import Axis
from ptcollect.errors import PeerLostError, PipelineError
from ptcollect.options import Group, Peers
from ptcollect.runtime.notes import Note, Notes, Silence
from ptcollect.runtime.sockets import SocketGroup
from ptcollect.runtime.threads import in_thread

_UNUSED_TAG = 2**31 - 1
_LOOK = 0.25  # seconds


@dataclass(frozen=True)
class Members:
    """One dimension of the user's group, from this rank's point of view."""

    axis: str | None
    group: Any
    rank: int
    global_ranks: tuple[int, ...]

    @property
    def size(self) -> int:
        """Number of ranks."""
        return len(self.global_ranks)

    @cached_property
    def timeout(self) -> timedelta:
        """The group's own timeout."""
        return torch_internals.timeout_of(self.group)

    @property
    def patience(self) -> timedelta:
        """How long members wait for one another to connect."""
        return self.timeout

    @property
    def host(self) -> str:
        """The address of this machine at which gloo listens; "": that which torch finds."""
        return ""

    @property
    def exist(self) -> bool:
        """Whether the group has not been destroyed."""
        return torch_internals.exists(self.group)

    @cached_property
    def store(self) -> Store:
        """Where the members meet."""
        store: Store = self.group.get_group_store()
        return store

    @cached_property
    def _backends(self) -> dict[str, str]:
        return torch_internals.backends(self.group)

    def backend(self, device: torch.device) -> str:
        """What carries tensors on `device`: gloo, through the CPU, wherever the group has nothing better."""
        name = self._backends.get(device.type, "gloo")
        return name if device.type != "cpu" and torch_internals.connects(name) else "gloo"

    def named(self, rank: int) -> str:
        """Group rank `rank` as messages call it."""
        other = self.global_ranks[rank]
        return f"rank {rank}" if other == rank else f"rank {rank} (global rank {other})"


class Invited(Members):
    """Those of a `Peers`, whom torch.distributed does not know."""

    group: Peers

    @cached_property
    def timeout(self) -> timedelta:
        return timedelta(seconds=self.group.timeout)

    @property
    def patience(self) -> timedelta:
        return self.timeout if self.group.connect is None else timedelta(seconds=self.group.connect)

    @property
    def host(self) -> str:  # torch takes that of the host's name, which is 127.0.1.1 on Debian
        store: Any = self.store
        return self.group.host or own_address(store.underlying_store.host)

    @property
    def exist(self) -> bool:
        return True

    @cached_property
    def store(self) -> Store:
        address, _, prefix = self.group.store.partition("/")
        return PrefixStore(prefix, _connected(address, self.patience))

    def backend(self, device: torch.device) -> str:
        return "gloo"

    def named(self, rank: int) -> str:
        return f"rank {rank} ({self.group.names[rank]})"


@dataclass(frozen=True)
class Unregistered(Members):
    """Those of a group of which torch.distributed knows nothing, such as torchft's."""

    given: dist.ProcessGroup

    @property
    def exist(self) -> bool:
        return torch_internals.unregistered(self.given) is self.group


def own_address(host: str) -> str:
    """The address of this machine from which it reaches `host`."""
    family, kind, _, _, place = min(socket.getaddrinfo(host, 80, type=socket.SOCK_DGRAM))  # by IPv4 if it can
    with socket.socket(family, kind) as way:  # nothing is sent
        way.connect(place)
        return str(way.getsockname()[0])


def _connected(address: str, patience: timedelta) -> Store:
    """The store of that address, by a connection of its own: one that broke would stay broken.

    Raises:
        RuntimeError: it does not answer, for its host has ended, say.
    """
    host, _, port = address.rpartition(":")
    return TCPStore(host.strip("[]"), int(port), is_master=False, wait_for_workers=False, timeout=patience)


def members_of(group: Group | None) -> list[Members]:
    """The dimensions of `group`.

    Raises:
        PipelineError: torch.distributed is not initialised, or mesh dims have no names.
        ValueError: this rank is not in the mesh.
    """
    if isinstance(group, DeviceMesh):
        return _dims(group)
    if isinstance(group, Peers):
        # Their global ranks are none of torch.distributed's, over which a DTensor may be cut up.
        return [Invited(None, group, group.names.index(group.me), tuple(range(-len(group.names), 0)))]
    own = None if group is None else torch_internals.unregistered(group)
    if own is not None and group is not None:
        return [Unregistered(None, own, own.rank(), tuple(range(own.size())), group)]
    if not dist.is_initialized():
        raise PipelineError(
            "no process group: torch.distributed is not initialised, so there is nobody to synchronise with; call "
            "torch.distributed.init_process_group(...) first (under torchrun: with no arguments), or run n ranks in "
            "this process with ptcollect.simulate(pipeline, trees)"
        )
    everyone: Any = dist.group.WORLD
    return [_members(None, group or everyone)]


def axes_of(group: Group | None) -> dict[str | None, Axis]:
    """This rank's place on the dimensions of `group`."""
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


def _members(axis: str | None, group: dist.ProcessGroup) -> Members:
    return Members(axis, group, group.rank(), tuple(dist.get_process_group_ranks(group)))


class PrivateGroup:
    """A group of the engine's own among the members of one dimension of the user's group."""

    def __init__(self, members: Members, owner: str, generation: int, ended: Callable[[], bool]) -> None:
        self.members = members
        self.ended = ended  # whether nobody needs the group any more
        self.timeout = members.timeout
        self.generation = generation
        self._meet(owner)
        try:
            self.gloo = self._first_connections()
        except RuntimeError as error:
            self.notes.leave(Note(0, members.named(members.rank), "found no connection"))
            raise PeerLostError(
                f"{members.named(members.rank)} found no connection to all {members.size} ranks of the group, for "
                f"which it waits {members.patience.total_seconds():g} s: {str(error).splitlines()[0]}; did every rank "
                "make this call?",
                gone=True,
            ) from None
        self._others: dict[str, Any] = {}  # type of device -> what carries its tensors

    def _meet(self, owner: str) -> None:
        """Find the first generation that no member has given up, perhaps before this rank ever tried it."""
        patience = self.timeout.total_seconds()
        try:
            while True:
                name = f"ptcollect/{owner}/{self.members.axis or ''}/{self.generation}"
                self.store = PrefixStore(name, self.members.store)
                self.notes = Notes(self.store, patience)
                if self.notes.surely_read(patience) is None:
                    return
                self.generation += 1
        except (RuntimeError, Silence) as error:
            raise PeerLostError(
                f"{self.members.named(self.members.rank)} cannot ask the store where the ranks meet: "
                f"{str(error) or f'no answer within {patience:g} s'}; its host, rank 0 or torchrun, may have ended",
                gone=True,
            ) from None

    def _first_connections(self) -> Any:
        """Those by gloo. Left alone, it waits for each peer in turn, also for those that have given up."""
        connecting = in_thread(lambda: self._connect("gloo", torch.device("cpu")), "ptcollect connect")
        while not wait([connecting], _LOOK).done:
            if self.ended():
                raise RuntimeError("this process ends")
            if (note := self.notes.read(_LOOK)) is not None:
                raise RuntimeError(f"{note.who} has given up")
        return connecting.result()

    def _connect(self, backend: str, device: torch.device) -> Any:
        store = self.store if backend == "gloo" else PrefixStore(f"{backend}/{device.type}", self.store)
        its = self.members
        if isinstance(its.group, Peers) and (its.group.port is not None or its.group.token):
            return SocketGroup(its.group, its.host, store, its.patience, self.ended)
        return torch_internals.connect(backend, store, its.rank, its.size, its.patience, device, self.ended, its.host)

    def backend(self, device: torch.device) -> Any:
        """What carries tensors on `device`: `gloo`, or another that is made now; ranks make the same requests."""
        name = self.members.backend(device)
        if name == "gloo":
            return self.gloo
        if device.type not in self._others:
            self._others[device.type] = self._connect(name, device)
        return self._others[device.type]

    def drop(self) -> None:
        """Close every connection, so that peers fail at once, and let go."""
        gloo, self.gloo = self.gloo, None
        # A wait that times out closes all pairs. Letting go alone does not while anything holds the group, a traceback,
        # say, and with a collective under way blocks until its timeout. On a pair that is closed there is no wait: try
        # them all.
        for other in range(self.members.size):
            if gloo is not None and other != self.members.rank:
                with suppress(RuntimeError):
                    gloo.recv([torch.empty(1, dtype=torch.uint8, device="cpu")], other, _UNUSED_TAG).wait(
                        timedelta(milliseconds=1)
                    )
        for backend in self._others.values():
            backend.abort()
        self._others.clear()
