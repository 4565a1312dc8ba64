"""Selects the transports of a group, and connects them. Every member must make the same calls."""

from __future__ import annotations

import warnings
from collections.abc import Callable

import torch
from torch.distributed.distributed_c10d import Store

from ptcollect.options import Peers
from ptcollect.runtime.addresses import choose_address
from ptcollect.runtime.process_groups import BareGloo, Members
from ptcollect.runtime.threads import disable_preemption
from ptcollect.runtime.transports.gloo import GlooTransport, count_lanes
from ptcollect.runtime.transports.same_host import UnavailableError, connect_ranks
from ptcollect.runtime.transports.shared_memory import SharedMemoryTransport
from ptcollect.runtime.transports.sockets import SocketTransport
from ptcollect.runtime.transports.stream_ordered import StreamOrderedTransport
from ptcollect.runtime.transports.transport import Transport
from ptcollect.torch_internals import groups

_warned: set[tuple[str, str]] = set()


def connect_host(
    members: Members, store: Store, has_ended: Callable[[], bool], has_peer_failed: Callable[[], bool]
) -> Transport:
    """Return the transport for CPU tensors and control messages."""
    rank, size, peers = members.rank, members.size, members.group
    if isinstance(members, BareGloo):
        return GlooTransport(members.group, rank, size, members.timeout, has_peer_failed, is_borrowed=True)
    if isinstance(peers, Peers) and (peers.port is not None or peers.token):
        return SocketTransport(peers, members.host, store, members.patience, has_ended)
    disable_preemption()
    store = groups.PatientStore(store, members.patience, has_ended)
    address = choose_address(members, store)
    backend = groups.connect_gloo(store, rank, size, members.patience, address, count_lanes(size))
    gloo = GlooTransport(backend, rank, size, members.timeout, has_peer_failed)
    if isinstance(peers, Peers):  # they connect again after each change of members, usually between hosts
        return gloo
    try:
        return SharedMemoryTransport(*connect_ranks(store, rank, size), gloo)
    except UnavailableError as reason:
        gloo.name += f" (no shared memory: {reason})"
        return gloo


def has_device_transport(members: Members, device: torch.device) -> bool:
    """Return whether tensors on `device` stay there, and warn once if they only would in the user's group."""
    name = members.backends.get(device.type, "gloo")
    if name == "gloo":
        return False
    if members.backend(device) != "gloo":
        return True
    if (name, device.type) not in _warned:
        _warned.add((name, device.type))
        warnings.warn(
            f"ptcollect has no transport for the {name!r} backend, and sends {device.type} tensors over gloo "
            "through host memory, which may be much slower; it supports nccl, xccl and gloo",
            RuntimeWarning,
            stacklevel=1,
        )
    return False


def connect_device(
    members: Members, store: Store, device: torch.device, has_ended: Callable[[], bool]
) -> StreamOrderedTransport:
    """Return the transport for a device that `has_device_transport` accepts."""
    # NCCL blocks the store's connection while it waits for rank 0, so enter it only once rank 0 is there.
    if members.rank == 0:
        store.set("ready", "1")
    groups.PatientStore(store, members.timeout, has_ended).wait(["ready"])
    name, options = members.backend(device), groups.get_options(members.group, device.type)
    backend = groups.connect_device(name, store, members.rank, members.size, members.timeout, device, options)
    return StreamOrderedTransport(name, backend, device, members.timeout)
