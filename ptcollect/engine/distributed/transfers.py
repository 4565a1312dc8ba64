"""In-flight requests: transfers posted on a transport, and waits for gradients from the backward pass."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from time import monotonic
from typing import Any, TypeAlias

import torch
from torch import Tensor

from ptcollect.engine.call.metrics import Meter, record_wait_time
from ptcollect.engine.call.scheduler import Task
from ptcollect.engine.distributed.notes import Note
from ptcollect.engine.distributed.private_group import PrivateGroup
from ptcollect.engine.distributed.transports.nccl import find_local_fix
from ptcollect.engine.distributed.transports.transport import Operation, Transport, first_line, is_network_error
from ptcollect.errors import PeerLostError, PtcollectError
from ptcollect.kernels.pool import allocate
from ptcollect.stages.comm.requests import AllReduce, Arrival, Collective, Exchange, Packet, Request

Lost: TypeAlias = "Callable[[str, Note | None, Request[Any]], Exception]"
"""Builds the error for a failed transfer from the network's error text and a peer's failure note."""

_HEARSAY = 0.75  # seconds
_MAX_NAMED_PEERS = 4


class Transfer:
    """A request handed to a transport. Tensors of another device than the transport's are staged in host memory."""

    def __init__(
        self,
        request: Request[Any],
        task: Task,
        group: PrivateGroup,
        lost: Lost,
        meter: Meter | None,
        *,
        through_host: bool,
    ) -> None:
        self.request, self.group, self.lost, self.meter = request, group, lost, meter
        self.members, self.round, self.tag = group.members, task.round, task.tag
        self.device: torch.device = request.tensor.device if isinstance(request, AllReduce) else request.device  # type: ignore[attr-defined]
        self.in_stream = not through_host and group.has_device_transport(self.device)
        """Whether waiting only orders the device's streams."""
        group.launched |= self.in_stream  # even if this rank has nothing to launch: its peers expect a confirmation
        if isinstance(request, Collective) and not (self.in_stream and request.part and len(request.ranks) > 1):
            self.request, self.in_stream = request.as_exchange(), False
        self.is_staged = not self.in_stream and self.device.type != "cpu"
        self.pending: list[Operation] = []
        self.buffers: dict[int, Tensor] = {}
        self.sent: dict[int, Tensor] = {}
        self.failure: Exception | None = None

    def post(self) -> None:
        """Start the sends and receives, or the collective."""
        request = self.request
        if self.group.is_dropped:
            raise PeerLostError(
                f"{self._describe_request()}: the connection was closed after an earlier failure, or because the "
                "process group was destroyed"
            )
        try:
            if isinstance(request, Exchange):
                self._exchange(request, self.group.open_device(self.device) if self.in_stream else self.group.host)
            elif isinstance(request, Collective):
                among = self.group.open_device(self.device, request.ranks)
                self.pending = among.start_collective(request.kind, request.out, request.tensor)
            elif isinstance(request, AllReduce) and self.in_stream:
                self.pending = self.group.open_device(self.device).all_reduce(request.tensor, *request.others)
            elif isinstance(request, AllReduce):
                self.buffers[0] = request.read().cpu()
                self.pending = self.group.host.all_reduce(self.buffers[0])
        except RuntimeError as error:
            if isinstance(error, PtcollectError) or not is_network_error(error):
                if type(error) is RuntimeError and (text := self._explain_local_failure(error)):  # as nccl2 raises
                    raise RuntimeError(text) from error
                raise
            self.failure = self._build_error(self._describe_peers(), error)
            raise self.failure from self.failure.__cause__

    def _exchange(self, request: Exchange, transport: Transport) -> None:
        sizes, is_staged = {}, self.is_staged
        for peer in request.receive:
            if size := request.receive[peer][1]:
                sizes[peer] = size
            if peer in request.places and not is_staged:
                self.buffers[peer] = request.places[peer]
            elif not (size and (request.borrows or is_staged)):
                self.buffers[peer] = allocate(size, torch.uint8, transport.device)
        for peer, packet in request.send.items():
            if packet.data.nbytes:
                self.sent[peer] = packet.data.contiguous().cpu() if is_staged else packet.data.contiguous()
        self.pending = transport.exchange(self.sent, sizes, self.buffers, self.tag)

    def is_done(self) -> bool:
        """Return whether the transfer is known to be complete, so that `wait` will not block."""
        return all(operation.is_done is not None and operation.is_done() for operation in self.pending)

    def wait(self) -> None:
        """Block until all operations have finished or one has failed. A failure is raised later, by `result`."""
        began = monotonic()
        trouble = self._wait_each()
        record_wait_time(monotonic() - began, self.meter)
        if trouble is not None:
            self.failure = self._build_error(*trouble)
            self.forget()

    def _build_error(self, prefix: str, error: RuntimeError) -> Exception:
        # A local failure is a PeerLostError too, because training loops catch that for any failed transfer.
        text = self._explain_local_failure(error)
        failure = PeerLostError(text, gone=True) if text else self._explain_loss(prefix + first_line(error))
        if self.in_stream:
            failure.__cause__ = error
        return failure

    def _explain_local_failure(self, error: RuntimeError) -> str | None:
        fix = find_local_fix(error)
        return fix and f"{self._describe_request()}: NCCL failed on this rank: {first_line(error)}; {fix}"

    def _explain_loss(self, trouble: str) -> Exception:
        # The peer may itself have timed out on another rank, and be writing its note now: gloo closes every connection
        # of a rank at its first timeout, before the rank can report why. A timeout in round 1 expects no note.
        is_first_round_timeout = self.round == 1 and "timed out" in trouble.lower()
        note = None if self.group.is_dropped else self.group.notes.expect(0 if is_first_round_timeout else _HEARSAY)
        return self.lost(f"{self._describe_request()}: {trouble}", note, self.request)

    def __str__(self) -> str:  # the wait's name in a profile
        leaf = f" of {self.request.about.leaf}" if self.request.about.leaf else ""
        return f"{self.request.about.stage or 'exchange'}, round {self.round}{leaf}"

    def _wait_each(self) -> tuple[str, RuntimeError] | None:
        # The error loses its traceback, which would keep the Work alive, and the Work would keep the group.
        for operation in self.pending:
            try:
                operation.wait()
            except RuntimeError as error:
                prefix = f"{operation.action} {operation.nbytes} bytes{self._toward(operation)} failed: "
                return prefix, error.with_traceback(None)
        self.pending = []
        return None

    def result(self) -> Any:
        """The packets received, the reduced tensor, or None for a native `Collective`."""
        if self.failure is not None:
            raise self.failure
        if isinstance(self.request, Exchange):
            buffers = self.buffers
            if self.is_staged:
                buffers = {peer: self._copy_to_device(self.request, peer) for peer in buffers}
            return {peer: Packet(buffers[peer], numel) for peer, (numel, _) in self.request.receive.items()}
        if isinstance(self.request, Collective):
            return None
        assert isinstance(self.request, AllReduce)  # noqa: S101  (the driver posts nothing else)
        if self.is_staged:
            self.request.write(self.buffers[0])
        return self.request.tensor

    def _copy_to_device(self, request: Exchange, peer: int) -> Tensor:
        buffer, place = self.buffers[peer], request.places.get(peer)
        return buffer.to(request.device) if place is None else place.copy_(buffer)

    def forget(self) -> None:
        """Release the pending operations, which keep the group alive."""
        self.pending = []

    def _describe_request(self) -> str:
        stage, leaf = self.request.about.stage or "exchange", self.request.about.leaf
        stage = "consistency check" if stage == "agreement" else stage
        of = f" of leaf {leaf!r}" if leaf else ""
        return f"{stage}, round {self.round}{of}, on {self.members.named(self.members.rank)}"

    def _describe_peers(self) -> str:
        """Name the peers of an exchange that could not start; gloo does not say which of them has closed."""
        request = self.request
        peers = sorted({*request.send, *request.receive}) if isinstance(request, Exchange) else []
        if not 0 < len(peers) <= _MAX_NAMED_PEERS:
            return ""
        return f"the exchange with {' or '.join(map(self.members.named, peers))} failed: "

    def _toward(self, operation: Operation) -> str:
        if operation.peer is None:
            return ""
        return f" {'from' if operation.action == 'receiving' else 'to'} {self.members.named(operation.peer)}"


class FromBackward:
    """A pending request for gradients that this rank's backward pass has yet to produce."""

    def __init__(self, request: Arrival, timeout: timedelta) -> None:
        self.request = request
        self.timeout = timeout
        self.failure: Exception | None = None

    def __str__(self) -> str:
        return f"backward, {', '.join(self.request.paths)[:100]}"

    def wait(self) -> None:
        """Block until the backward pass has produced the requested gradients."""
        try:
            self.request.arrivals.wait(self.request.paths, self.timeout)
        except Exception as error:
            self.failure = error

    def result(self) -> None:
        """Raise the error that occurred while waiting for the backward pass, if any."""
        if self.failure is not None:
            raise self.failure
