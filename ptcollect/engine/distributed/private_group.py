"""`PrivateGroup`: an internal duplicate of the user's process group, created at first use or by `engine.connect`.

It always has a transport for control messages and CPU tensors, and one for each device whose tensors the user's group
sends from there. A collective among some of the ranks gets a further one.

It is dropped when a call fails, so that the peers' transfers fail at once. On gloo, the user's group stays usable, and
the next call creates another. On NCCL, torch's watchdog can see the closed sockets before `abort_if_peer_failed` has
run, and then ends the peer's process. There, dropping only prevents hangs and wrong results.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import timedelta
from functools import partial
from time import monotonic

import torch
from torch.distributed.distributed_c10d import PrefixStore, Store

from ptcollect.engine.distributed.connecting import GLOO_ADVICE, GlooAttempt, await_transport
from ptcollect.engine.distributed.notes import Note, Notes, Silence, ask_store
from ptcollect.engine.distributed.process_groups import Invited, Members
from ptcollect.engine.distributed.transports import choice
from ptcollect.engine.distributed.transports.nccl import StreamOrderedTransport, close_together, release_cached_memory
from ptcollect.engine.distributed.transports.shared_memory import SharedMemoryTransport
from ptcollect.engine.distributed.transports.transport import CPU, Transport, first_line
from ptcollect.errors import PeerLostError
from ptcollect.foundation.value import fingerprint
from ptcollect.stages.comm.nodes import Nodes

_LOOK = 0.25  # seconds
_GLANCE = 1.0  # seconds
_LONGEST_LOOK = 3.0  # seconds
_PROBE_SECONDS = 1.0
_PEERS_ADVICE = "each member's port must be open to the others, at the address in host= or advertise="


class _SupersededError(Exception):
    """This rank is connecting with stale store entries from an earlier generation of the group."""


class _LostError(Exception):
    """A peer has left the user's group."""


class PrivateGroup:
    """ptcollect's internal duplicate of one dimension of the user's process group. It is usable after `connect`."""

    host: Transport
    """The transport for CPU tensors and control messages."""

    def __init__(self, members: Members, owner: str, ended: Callable[[], bool]) -> None:
        self.members = members
        self.ended = ended  # returns True once the group is no longer needed
        self.timeout = members.timeout
        self._prefix = f"ptcollect/{owner}/{members.axis or ''}/{members.size}"  # a world may grow or shrink
        self.launched = False
        """Whether the call under way has used a stream-ordered transport."""
        self.is_dropped = False
        self._failure: Note | None = None
        self.nodes = Nodes(range(members.size))
        """Which members share a node; none do until they have agreed otherwise."""
        self._devices: dict[tuple[torch.device, tuple[int, ...]], StreamOrderedTransport] = {}
        self._is_direct: dict[torch.device, bool] = {}  # the answers of `has_device_transport`
        self._everyone = tuple(range(members.size))
        self.attempt = GlooAttempt()

    def connect(self, on_meeting: Callable[[Store], None], *, is_for_control: bool) -> None:
        """Connect the CPU transport.

        `on_meeting` is called before each connection attempt, with that attempt's store.
        """
        while True:
            self._enter_usable_generation()
            on_meeting(self.store)
            with suppress(_SupersededError):
                self.host = self._connect_host(is_for_control)
                return

    def _enter_usable_generation(self) -> None:
        """Enter the first generation (connection attempt) in the store for which no member has reported a failure.

        A peer may have abandoned a generation before this rank ever tried it.
        """
        patience = self.timeout.total_seconds()
        try:
            enter_next = partial(enter_generation, self.members.store, self._prefix, self.members.rank)
            while True:
                self.store: Store = ask_store(enter_next, patience)
                self.notes = Notes(self.store, patience)
                asked = monotonic()
                if self.notes.read_or_raise(patience) is None:
                    # Looking for notes takes the store's connection, which a distant rank needs for connecting.
                    self._look = min(max(_LOOK, 20 * (monotonic() - asked)), _LONGEST_LOOK)
                    return
        except (RuntimeError, Silence) as error:
            raise PeerLostError(
                f"{self.members.named(self.members.rank)} cannot reach the rendezvous store: "
                f"{str(error) or f'no answer within {patience:g} s'}; the process that hosts it (rank 0 or the "
                "launcher) may have exited",
                gone=True,
            ) from None

    def _connect_host(self, is_for_control: bool) -> Transport:
        members, store, has_peer_failed = self.members, self.store, partial(_has_note, self.notes)
        next_probe = monotonic() + _PROBE_SECONDS
        attempt = self.attempt = GlooAttempt()  # an abandoned attempt keeps its own

        def connect(is_abandoned: Callable[[], bool]) -> Transport:
            return choice.connect_host(members, store, is_abandoned, has_peer_failed, is_for_control, attempt)

        def check() -> None:
            nonlocal next_probe
            is_stale = False
            with suppress(RuntimeError, Silence):  # check before the note, which a failing rank writes first
                is_stale = ask_store(partial(is_superseded, store), self._look)
            self._check_peers()
            if is_stale:
                raise _SupersededError
            attempt.warn_if_slow()
            if monotonic() > next_probe:
                next_probe = monotonic() + _PROBE_SECONDS
                if (peer := members.find_lost_neighbor()) is not None:
                    raise _LostError(f"{members.named(peer)} has closed its connections")

        try:
            return await_transport(connect, check, self._look)
        except _SupersededError:
            raise
        except Exception as error:
            me = members.named(members.rank)
            self.notes.leave(Note(0, me, first_line(error)))
            if isinstance(error, _LostError):
                raise PeerLostError(
                    f"{me} cannot connect: {error}; it may have exited or been killed", gone=True
                ) from None
            if not isinstance(error, (RuntimeError, OSError)):
                raise
            raise PeerLostError(
                f"{me} could not connect to all {members.size} ranks of the group (timeout: "
                f"{members.patience.total_seconds():g} s){attempt.describe_address()}: {str(error).splitlines()[0]}; "
                "did every rank make this call? If so, "
                f"{_PEERS_ADVICE if isinstance(members, Invited) else GLOO_ADVICE}",
                gone=True,
            ) from None

    def _check_peers(self) -> None:
        if self.ended() or self.is_dropped:
            raise RuntimeError("stopped connecting, because this process ends or its group was closed")
        if (note := self.notes.read(self._look)) is not None:
            raise RuntimeError(f"{note.who} has given up connecting: {note.why}")

    def has_device_transport(self, device: torch.device) -> bool:
        """Return whether tensors on `device` are sent without a copy to host memory."""
        is_direct = self._is_direct.get(device)
        if is_direct is None:
            is_direct = device.type != "cpu" and choice.has_device_transport(self.members, device)
            self._is_direct[device] = is_direct
        return is_direct

    def open_device(self, device: torch.device, ranks: tuple[int, ...] | None = None) -> StreamOrderedTransport:
        """Return the transport for `device` among `ranks` (by default all ranks), connecting it at first use."""
        ranks = ranks or self._everyone
        transport = self._devices.get((device, ranks))
        self._raise_failure()
        if transport is None:
            release_cached_memory(device)  # on this thread, whose stream may be capturing
            # Ranks have different device indices, but use their devices in the same order.
            number = sum(among == ranks for _, among in self._devices)
            store = PrefixStore(f"device{number}/{fingerprint(str(ranks)).hex()}", self.store)
            connect = partial(choice.connect_device, self.members, ranks, store, device)
            transport = self._devices[device, ranks] = await_transport(connect, self._check_peers, self._look)
        return transport

    def begin_call(self) -> None:
        """Apply the user's group timeout to the transports, if it has changed."""
        if (timeout := self.members.timeout) != self.timeout:
            self.timeout = timeout
            for transport in (self.host, *self._devices.values()):
                transport.set_timeout(timeout)

    def return_loans(self) -> None:
        """Let peers reuse the shared memory that a call has finished with."""
        if isinstance(self.host, SharedMemoryTransport):
            self.host.return_loans()

    def end_call(self) -> None:
        """Finish a pipeline call: raise if its GPU collectives were aborted, and otherwise protect them from shutdown.

        A normal shutdown then waits for these collectives instead of aborting them.
        """
        self._raise_failure()
        self.launched = False
        for transport in list(self._devices.values()):
            transport.commit()

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise PeerLostError(f"{self._failure.who} failed: {self._failure.why}")

    def abort_if_peer_failed(self) -> None:
        """Abort this rank's device communicators if a peer has reported a failure, to unblock the current call.

        NCCL requires each rank to abort its own communicator.
        """
        # NCCL's guide allows an abort only while no thread is inside NCCL. But the first launch to a peer blocks until
        # that peer connects, which a failed one never does, and torch's timeout covers only finished launch calls.
        # Waiting for the caller to leave NCCL would therefore hang. Non-blocking communicators avoid the conflict, and
        # are inherited from the user's group. They are no default, because NCCL 2.26 can hang with them.
        if self.launched and (note := self.notes.read(_LOOK)) is not None:
            self._failure = note
            self._close_devices()

    def _close_devices(self) -> None:
        transports, self._devices = self._devices, {}
        close_together(list(transports.values()))

    def flush(self, closing_since: float) -> None:
        """Let queued transfers finish before a normal end, which began at the `monotonic` time `closing_since`."""
        if self._devices:
            devices = list(self._devices.values())
            drain_transports(self.host, devices, self.members.rank, self.members.size, closing_since)
        else:
            self.host.flush()

    def drop(self) -> None:
        """Close and release every connection, so that peers fail at once."""
        self.is_dropped = True
        self.host.close()
        self._close_devices()


def _has_note(notes: Notes) -> bool:
    return notes.read(_GLANCE) is not None


# Lets the transfers on devices finish before a group ends normally.
#
# A finished kernel is not enough: NCCL's proxy thread may still be sending what the kernel has handed to it. So a rank
# stays until all ranks have finished their kernels, or for a second after its own.
#
# torch's watchdog must also have seen them finish. Otherwise the abort races with its last check, and it logs an error.


_LINGER_SECONDS = 1.0
_WATCHDOG_SECONDS = 0.2  # it polls every 0.1 s, and torch has no bounded wait for it
_TAG = 2**29  # unused by calls, so a peer that has begun another call cannot receive these messages by mistake


def drain_transports(
    host: Transport, devices: Collection[StreamOrderedTransport], rank: int, size: int, closing_since: float
) -> None:
    """Prepare a clean shutdown: close the CPU transport `host`, and wait for the GPU transfers of completed calls.

    All timeouts count from the `monotonic` time `closing_since`, so they do not add up over communicators.
    """
    is_idle = all(transport.wait_for_committed(_LINGER_SECONDS) for transport in devices)
    idle_since = time.monotonic()
    are_all_idle = is_idle and _try_barrier(host, rank, size, idle_since + _LINGER_SECONDS)
    host.flush()
    host.close()  # peers that start another call must not wait for this rank's devices
    if not is_idle:
        for transport in devices:
            transport.wait_for_committed(closing_since + transport.timeout.total_seconds() - time.monotonic())
        idle_since = time.monotonic()
    is_aborting = not all(transport.expects_shutdown() for transport in devices)  # a shutdown needs no watchdog
    deadline = idle_since + (_WATCHDOG_SECONDS * is_aborting if are_all_idle else _LINGER_SECONDS)
    time.sleep(max(deadline - time.monotonic(), 0.0))
    for transport in devices:
        transport.prepare_close(are_all_closing=are_all_idle)


def _try_barrier(host: Transport, rank: int, size: int, deadline: float) -> bool:
    """Run a barrier over the CPU transport `host`, and return whether it completes before `deadline`.

    It needs no new connections, because it uses the same pairs of ranks as the metadata exchanges do.
    """
    timeout, byte, distance = host.timeout, torch.zeros(1, dtype=torch.uint8, device=CPU), 1
    try:
        while distance < size:
            target, source = (rank + distance) % size, (rank - distance) % size
            if not (host.is_connected(target) and host.is_connected(source)):
                return False
            host.set_timeout(timedelta(seconds=max(deadline - time.monotonic(), 0.01)))
            for operation in host.exchange({target: byte}, {source: 1}, {}, _TAG):
                operation.wait()
            distance *= 2
        host.set_timeout(timeout)
    except RuntimeError:
        return False
    return True


# Store prefixes that separate the successive attempts to connect a private group.
#
# A store outlives private groups, and under torchrun also the user's groups and processes. So each attempt to connect
# is a generation with a prefix of its own, and the store counts the generations of each rank. No rank enters one twice.
#
# A rank may still enter a stale generation that a peer used alone, before a restart. It cannot finish connecting there,
# because that needs an answer from the peer, and it enters the next one when the peer marks the stale one as
# superseded.


_SUPERSEDED = "superseded"


def enter_generation(store: Store, prefix: str, rank: int) -> Store:
    """Start `rank`'s next connection attempt (generation) for the group `prefix`, and return its prefixed store."""
    number = store.add(f"{prefix}/generation/{rank}", 1)
    if number > 1:
        store.set(f"{prefix}/{number - 1}/{_SUPERSEDED}", "1")
    return PrefixStore(f"{prefix}/{number}", store)


def is_superseded(generation: Store) -> bool:
    """Return whether a rank has abandoned this connection attempt (generation) for a later one."""
    return generation.check([_SUPERSEDED])
