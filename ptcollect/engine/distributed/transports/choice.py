"""Selects the transports of a group, and connects them. Every member must make the same calls."""

from __future__ import annotations

import dataclasses
import itertools
import logging
import os
import sys
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack

import torch
from torch.distributed.distributed_c10d import Store

from ptcollect.engine.distributed.addresses import (
    agree_on_ip_version,
    choose_address,
    find_route_to_store,
    resolve_address,
)
from ptcollect.engine.distributed.connecting import GlooAttempt, await_transport
from ptcollect.engine.distributed.connections import VARIABLE, parse_setting
from ptcollect.engine.distributed.process_groups import BareGloo, Invited, Members
from ptcollect.engine.distributed.rendezvous import Rendezvous
from ptcollect.engine.distributed.signatures import sign
from ptcollect.engine.distributed.threads import disable_preemption
from ptcollect.engine.distributed.transports.gloo import ConnectGloo, GlooTransport, LazyGlooTransport, count_lanes
from ptcollect.engine.distributed.transports.nccl import StreamOrderedTransport
from ptcollect.engine.distributed.transports.same_host import MAX_RANKS, UnavailableError, connect_ranks
from ptcollect.engine.distributed.transports.shared_memory import SharedMemoryTransport
from ptcollect.engine.distributed.transports.transport import CPU, Transport, TransportError, first_line
from ptcollect.foundation.leaves.events import select_device
from ptcollect.foundation.options import Peers
from ptcollect.foundation.torch_internals import groups
from ptcollect.stages.comm.window import LONG_ROUND_TRIP

logger = logging.getLogger("ptcollect")

# On macOS and Windows, a group above this size stays on gloo, and learns of a failure only at the timeout.
MAX_SOCKET_RANKS = 64  # a larger group could not have two connections per peer
_MAX_EAGER_RANKS = 16  # up to which gloo connects all pairs at once
_DIAL_SECONDS = 20.0
_CHECK_SECONDS = 0.5
_SOCKET_FAILURE = "sockets/failure"

_warned: set[tuple[str, str]] = set()


def connect_host(
    members: Members,
    store: Store,
    has_ended: Callable[[], bool],
    has_peer_failed: Callable[[], bool],
    is_for_control: bool = False,
    attempt: GlooAttempt | None = None,
) -> Transport:
    """Connect and return the group's transport for CPU tensors and metadata.

    Set `is_for_control` if this rank expects to send only metadata on it, because a backend such as NCCL sends the
    tensors. `attempt` is told when all ranks have met and begin to connect over the network.
    """
    if isinstance(members, BareGloo):
        return GlooTransport(
            members.group, members.rank, members.size, members.timeout, has_peer_failed, is_borrowed=True
        )
    disable_preemption()
    rendezvous = build_rendezvous(members, store, has_ended)
    if isinstance(members, Invited) and (_needs_sockets(members.group) or _is_gloo_plain()):
        return _connect_named_peers(members, rendezvous)
    is_for_control = (
        _has_device_backend(members)
        and members.size <= MAX_RANKS
        and all(rendezvous.gather("control only", is_for_control))
    )
    lanes = 1 if is_for_control else count_lanes(members.size)
    gloo = _GlooConnector(members, store, has_peer_failed, lanes, attempt or GlooAttempt())
    try:
        if is_for_control:
            raise UnavailableError("the tensors are on devices")
        return SharedMemoryTransport(*connect_ranks(rendezvous), members.timeout, gloo.connect_later)
    except UnavailableError as error:
        return _connect_network(members, rendezvous, gloo, f"no shared memory: {error}")


@dataclasses.dataclass
class _GlooConnector:
    members: Members
    store: Store
    has_peer_failed: Callable[[], bool]
    lanes: int
    attempt: GlooAttempt
    address: Mapping[str, str] | None = None

    def find_address(self, has_ended: Callable[[], bool]) -> Mapping[str, str]:
        if self.address is None:
            self.address = choose_address(
                self.members, groups.PatientStore(self.store, self.members.patience, has_ended)
            )
        return self.address

    def connect(self, has_ended: Callable[[], bool]) -> GlooTransport:
        disable_preemption()
        members, address, lazily = self.members, self.find_address(has_ended), _connects_lazily(self.members)
        rank, size, store = members.rank, members.size, groups.PatientStore(self.store, members.patience, has_ended)
        if "gloo" not in members.backends.values():  # only here, because the socket transport can mix IP versions
            address = agree_on_ip_version(address, store, build_rendezvous(members, self.store, has_ended))
        if address != self.address:
            self.attempt.begin(address)  # its messages name the address
        backend = groups.connect_gloo(store, rank, size, members.patience, address, self.lanes, lazily=lazily)
        if lazily:
            return LazyGlooTransport(
                backend, rank, size, members.timeout, self.has_peer_failed, store, self.attempt.warn_if_slow
            )
        return GlooTransport(backend, rank, size, members.timeout, self.has_peer_failed)

    def connect_later(self, has_lost_peer: Callable[[], bool]) -> GlooTransport:
        """Connect gloo on demand during a call, in addition to the group's main transport."""

        def check_peers() -> None:
            if has_lost_peer():
                raise TransportError("Connection closed by peer")

        return await_transport(self.connect, check_peers, _CHECK_SECONDS)


def _connect_network(members: Members, rendezvous: Rendezvous, gloo: _GlooConnector, reason: str) -> Transport:
    """Connect the socket transport on high-latency links or if gloo uses libuv, and gloo otherwise."""
    address = gloo.find_address(rendezvous.has_ended)
    is_distant, wants_sockets = _survey_ranks(rendezvous)
    gloo.attempt.begin(address)  # all ranks are here now, and the sockets use the same address
    round_trip = None
    if wants_sockets:
        try:
            # The native all-reduce stays with gloo, whose order of summation defines its bits.
            round_trip, sockets = _connect_sockets(
                members, rendezvous, address, None if _has_libuv() else gloo.connect_later
            )
        except UnavailableError as error:
            logger.warning("ptcollect uses gloo, with one connection per peer: %s", error)
            reason += f"; no sockets: {error}"
        else:
            if sockets is not None:
                return sockets
    with ExitStack() as on_failure:
        transport = gloo.connect(rendezvous.has_ended)
        on_failure.callback(transport.close)
        if round_trip is None and is_distant:
            round_trip = max(rendezvous.gather("link", _measure_round_trip(transport, members)))
        on_failure.pop_all()
    transport.name, transport.round_trip = f"gloo ({reason})", round_trip or 0.0
    return transport


def build_rendezvous(members: Members, store: Store, has_ended: Callable[[], bool]) -> Rendezvous:
    """Return a `Rendezvous` of `members` on `store`."""
    names = members.group.names if isinstance(members, Invited) else list(map(members.named, range(members.size)))
    return Rendezvous(store, members.rank, names, members.patience.total_seconds(), has_ended)


def _is_gloo_plain() -> bool:
    """Return whether gloo uses plain TCP. A user's choice of TLS or RDMA must not be bypassed."""
    return os.environ.get("GLOO_DEVICE_TRANSPORT", "TCP") in ("TCP", "UV")


def _has_libuv() -> bool:
    """Return whether gloo uses libuv, under which a rank learns of a peer's failure only at the timeout."""
    return os.environ.get("GLOO_DEVICE_TRANSPORT", "TCP" if sys.platform == "linux" else "UV") == "UV"


def _has_device_backend(members: Members) -> bool:
    return any(name != "gloo" for name in members.backends.values())


def _connects_lazily(members: Members) -> bool:
    """Return whether gloo should connect each pair of ranks only at its first message.

    If the group has a device backend, gloo mostly carries control messages, which use 2 log2(n) of the peers. gloo can
    connect lazily only over plain TCP, and with one connection for each pair, as large groups have.
    """
    is_useful = _has_device_backend(members) and members.size > _MAX_EAGER_RANKS
    return is_useful and _is_gloo_plain() and not _has_libuv() and groups.can_connect_lazily()


def _needs_sockets(peers: Peers) -> bool:
    return peers.port is not None or bool(peers.token or peers.advertise)


def _connect_named_peers(members: Invited, rendezvous: Rendezvous) -> Transport:
    from ptcollect.engine.distributed.transports import dialing, sockets  # an optional part

    peers = members.group
    host = resolve_address({}) if not _needs_sockets(peers) and os.environ.get("GLOO_SOCKET_IFNAME") else ""
    place = dialing.Place(host or members.host, peers.port or 0, peers.advertise)
    secret = sign(peers.token, peers.store.partition("/")[2])  # members may know the store by different addresses
    connections = dialing.connect_peers(rendezvous, place, rendezvous.patience, secret=secret)
    return sockets.SocketTransport(members.rank, connections, members.timeout)


def _survey_ranks(rendezvous: Rendezvous) -> tuple[bool, bool]:
    """Gather every rank's latency to the store and its connection setting, to choose a transport.

    Returns whether some link may have a high latency, and whether to try the socket transport instead of gloo.
    """
    if len(rendezvous.names) > MAX_SOCKET_RANKS:
        rendezvous.wait_for_all("present")  # so that a rank killed while it waits leaves no address of gloo behind
        return False, False
    own = rendezvous.measure_round_trip(), os.environ.get(VARIABLE, "") if _is_gloo_plain() else "1"
    round_trips, texts = zip(*rendezvous.gather("distance", own), strict=True)
    settings = list(map(parse_setting, texts))  # so that a bad one raises on every rank
    # Of two distant ranks, one is at least half as far from the store. A busy store only looks distant.
    is_distant = 2 * max(round_trips) >= LONG_ROUND_TRIP
    return is_distant, 1 not in settings and (is_distant or any(settings) or _has_libuv())


def _connect_sockets(
    members: Members, rendezvous: Rendezvous, address: Mapping[str, str], connect_gloo: ConnectGloo | None
) -> tuple[float, Transport | None]:
    """Connect TCP sockets. Return the longest round-trip time and the transport, which is None if gloo suffices.

    Raises:
        UnavailableError: on all ranks or on none.
    """
    transport = None
    with ExitStack() as cleanup:
        try:
            from ptcollect.engine.distributed.transports import dialing, sockets  # an optional part

            host = resolve_address(address)
            if not host and sys.platform == "win32":  # it does not tell the address of an interface
                host = find_route_to_store(rendezvous.store).source
            connections = dialing.connect_peers(
                _end_at_key(rendezvous, _SOCKET_FAILURE), dialing.Place(host), _DIAL_SECONDS
            )
            for stream in itertools.chain(*connections.streams.values()):
                cleanup.enter_context(stream)
            if connections.most > 1 or _has_libuv():
                transport = sockets.SocketTransport(members.rank, connections, members.timeout, connect_gloo)
                cleanup.callback(transport.close)
            has_failed = False
        except Exception as error:
            cleanup.close()
            # The first failure stays, because it causes the others.
            rendezvous.store.compare_set(_SOCKET_FAILURE, "", f"{members.named(members.rank)}: {first_line(error)}")
            has_failed = True
        if any(rendezvous.gather("sockets", has_failed)):
            raise UnavailableError(rendezvous.store.get(_SOCKET_FAILURE).decode())
        if transport is not None:
            cleanup.pop_all()
    return connections.round_trip, transport


def _end_at_key(rendezvous: Rendezvous, key: str) -> Rendezvous:
    """Return a copy of `rendezvous` that also stops waiting soon after `key` appears in the store."""
    next_check, is_set = time.monotonic() + _CHECK_SECONDS, False

    def has_ended() -> bool:
        nonlocal next_check, is_set
        if not is_set and time.monotonic() > next_check:  # it is polled often, and the store may be distant
            is_set, next_check = rendezvous.store.check([key]), time.monotonic() + _CHECK_SECONDS
        return is_set or rendezvous.has_ended()

    return dataclasses.replace(rendezvous, has_ended=has_ended)


def _measure_round_trip(transport: Transport, members: Members) -> float:
    """Return the best time in seconds of three exchanges with all peers. The first one also waits for late ranks."""
    peers, seconds = [peer for peer in range(members.size) if peer != members.rank], []
    byte = torch.zeros(1, dtype=torch.uint8, device=CPU)
    for _ in range(3):
        began = time.monotonic()
        for operation in transport.exchange(dict.fromkeys(peers, byte), dict.fromkeys(peers, 1), {}, 0):
            operation.wait()
        seconds.append(time.monotonic() - began)
    return min(seconds)


def has_device_transport(members: Members, device: torch.device) -> bool:
    """Return whether tensors on `device` are sent without a host copy. Warn once if their backend is unsupported."""
    name = members.backends.get(device.type, "gloo")
    if name == "gloo":
        return False
    if members.backend(device) != "gloo":
        return True
    if (name, device.type) not in _warned:
        _warned.add((name, device.type))
        warnings.warn(
            f"ptcollect has no transport for the {name!r} backend, and sends {device.type} tensors over gloo "
            "through host memory, which may be much slower; it supports nccl, gloo, and xccl if that has "
            "ProcessGroupXCCL.Options",
            RuntimeWarning,
            stacklevel=1,
        )
    return False


def connect_device(
    members: Members, ranks: Sequence[int], store: Store, device: torch.device, has_ended: Callable[[], bool]
) -> StreamOrderedTransport:
    """Connect and return a device transport, such as NCCL, among `ranks`.

    Each rank is numbered by its position in `ranks`. `has_device_transport` must be true for `device`.
    """
    rank, is_whole = ranks.index(members.rank), list(ranks) == list(range(members.size))
    subset = None if is_whole and members.joint_name is None else [members.global_ranks[each] for each in ranks]
    # NCCL blocks the store's connection while it waits for rank 0, so enter it only once rank 0 is there.
    if rank == 0:
        store.set("ready", "1")
    groups.PatientStore(store, members.timeout, has_ended).wait(["ready"])
    name = members.backend(device)
    with select_device(device):
        backend = groups.connect_device(
            name, store, rank, len(ranks), members.timeout, device, members.group, subset, members.joint_name
        )
    return StreamOrderedTransport(name, backend, device, members.timeout)
