"""The engine's own group beside the user's, created by its members at first use.

It is dropped when a call fails: the peers' transfers then fail at once, the user's group stays usable, and the next
call creates another. It always has gloo, for control messages and CPU tensors. Device tensors use a backend of the
kind that the user's group has for their device.
"""

from __future__ import annotations

import itertools
import time
import warnings
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
from torch.distributed.distributed_c10d import PrefixStore

from ptcollect.errors import PeerLostError
from ptcollect.options import Peers
from ptcollect.runtime.addresses import choose_address
from ptcollect.runtime.notes import Note, Notes, Silence
from ptcollect.runtime.process_groups import BareGloo, Members
from ptcollect.runtime.sockets import SocketGroup
from ptcollect.runtime.threads import disable_preemption, in_thread
from ptcollect.torch_internals import groups

_UNUSED_TAG = 2**31 - 1
_MAX_DUPLEX_RANKS = 16  # gloo connects every pair of ranks
_LOOK = 0.25  # seconds
_SETTLE_SECONDS = 10.0
_warned: set[tuple[str, str]] = set()


class PrivateGroup:
    """The private group of one dimension of the user's group."""

    def __init__(self, members: Members, owner: str, generation: int, ended: Callable[[], bool]) -> None:
        self.members = members
        self.ended = ended  # whether nobody needs the group any more
        self.timeout = members.timeout
        self.generation = generation
        self.first_tag = 2**30 if isinstance(members, BareGloo) else 0  # clear of the user's own messages
        self.lanes = 2 if members.size <= _MAX_DUPLEX_RANKS else 1
        """With 2, each direction has its own connection. On a shared one, gloo's I/O thread spins while a send holds
        the lock, and the notice that a receive is ready queues behind payloads."""
        self.launched = False
        """Whether the call under way has used a stream-ordered backend."""
        self.last_work: Any = None
        self._returned_work: Any = None  # the last work of a call that has returned
        self._failure: Note | None = None
        self._backends: dict[torch.device, Any] = {}
        self._meet(owner)
        try:
            self.gloo = members.group if isinstance(members, BareGloo) else self._await(self._connect_gloo)
        except (RuntimeError, OSError) as error:
            self.notes.leave(Note(0, members.named(members.rank), "found no connection"))
            raise PeerLostError(
                f"{members.named(members.rank)} found no connection to all {members.size} ranks of the group, for "
                f"which it waits {members.patience.total_seconds():g} s: {str(error).splitlines()[0]}; did every rank "
                "make this call? If so, set GLOO_SOCKET_IFNAME to the interface between the hosts",
                gone=True,
            ) from None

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

    def _await(self, connect: Callable[[], Any]) -> Any:
        """Connect on a thread, because a backend keeps waiting for peers that have given up."""
        connecting = in_thread(connect, "ptcollect connect")
        while not wait([connecting], _LOOK).done:
            if self.ended():
                raise RuntimeError("this process ends")
            if (note := self.notes.read(_LOOK)) is not None:
                raise RuntimeError(f"{note.who} has given up")
        return connecting.result()

    def _connect_gloo(self) -> Any:
        members = self.members
        if isinstance(members.group, Peers) and (members.group.port is not None or members.group.token):
            return SocketGroup(members.group, members.host, self.store, members.patience, self.ended)
        disable_preemption()
        store = groups.PatientStore(self.store, members.patience, self.ended)
        return groups.connect_gloo(
            store, members.rank, members.size, members.patience, choose_address(members, store), self.lanes
        )

    def _connect_device(self, device: torch.device) -> Any:
        # Ranks have different device indices, but use their devices in the same order.
        members, store = self.members, PrefixStore(f"device{len(self._backends)}", self.store)
        # NCCL blocks the store's connection while it waits for rank 0, so enter it only once rank 0 is there.
        if members.rank == 0:
            store.set("ready", "1")
        groups.PatientStore(store, self.timeout, lambda: self.gloo is None).wait(["ready"])
        name, options = members.backend(device), groups.get_options(members.group, device.type)
        return groups.connect_device(name, store, members.rank, members.size, self.timeout, device, options)

    def is_stream_ordered(self, device: torch.device) -> bool:
        """Return whether tensors on `device` bypass gloo, and warn once if they only would in the user's group."""
        name = self.members.backends.get(device.type, "gloo")
        if name == "gloo":
            return False
        if self.members.backend(device) != "gloo":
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

    def open_backend(self, device: torch.device) -> Any:
        """Return the stream-ordered backend of `device` for a launch, connecting at first use."""
        self.launched = True
        backend = self._backends.get(device)
        self._raise_failure()
        if backend is None:
            backend = self._backends[device] = self._await(lambda: self._connect_device(device))
        return backend

    def begin_call(self) -> None:
        """Follow a timeout that the user has changed."""
        if (timeout := self.members.timeout) != self.timeout:
            self.timeout = timeout
            for backend in (self.gloo, *self._backends.values()):
                groups.set_timeout(backend, timeout)

    def end_call(self) -> None:
        """Raise if this call's launches were aborted. Otherwise they must now be allowed to finish."""
        self._raise_failure()
        self.launched, self._returned_work = False, self.last_work

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise PeerLostError(f"{self._failure.who} failed: {self._failure.why}")

    def abort_if_peer_failed(self) -> None:
        """Release a call that is blocked on the device. NCCL needs every rank to abort by itself."""
        if self.launched and (note := self.notes.read(_LOOK)) is not None:
            self._failure = note
            self._abort_backends()

    def _abort_backends(self) -> None:
        # Aborting the kernels of a call that has already returned would corrupt its results unnoticed.
        deadline = time.monotonic() + _SETTLE_SECONDS
        while (
            self._returned_work is not None and not self._returned_work.is_completed() and time.monotonic() < deadline
        ):
            time.sleep(0.01)
        backends, self._backends = self._backends, {}
        for backend in backends.values():
            backend.abort()

    def flush(self) -> None:
        """Let queued transfers finish before a normal end."""
        if isinstance(self.members, BareGloo):
            self.gloo = None  # it is the user's, and stays open
        while self._backends:
            self._backends.popitem()[1].shutdown()
        self._returned_work = None

    def drop(self) -> None:
        """Close every connection, so that peers fail at once, and let go."""
        gloo, self.gloo = self.gloo, None
        # A wait that times out closes all pairs. Letting go alone does not while anything holds the group, a traceback,
        # say, and with a collective under way blocks until its timeout. On a pair that is closed there is no wait: try
        # them all.
        for other, lane in itertools.product(range(self.members.size), range(groups.count_connections(gloo))):
            if gloo is not None and other != self.members.rank:
                with suppress(RuntimeError):
                    gloo.recv([torch.empty(1, dtype=torch.uint8, device="cpu")], other, _UNUSED_TAG - lane).wait(
                        timedelta(milliseconds=1)
                    )
        self._abort_backends()
