"""`CheckedTransfer`: a transfer whose sizes custom code may have chosen, so that its ends compare them.

gloo and NCCL do not: a short message leaves a part of its buffer unwritten, and on gloo a long one aborts the process.
So a header is sent beside each message, on the CPU transport. Like the frames of the sockets, it counts as no traffic.
Only an all-reduce on the CPU waits for the headers before it starts.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple, cast
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from ptcollect.engine.call.scheduler import TAG_LIMIT
from ptcollect.engine.distributed.private_group import PrivateGroup
from ptcollect.engine.distributed.transfers import Transfer
from ptcollect.engine.distributed.transports.gloo import GlooTransport
from ptcollect.engine.distributed.transports.transport import Operation, Transport, is_network_error
from ptcollect.errors import PipelineError, PtcollectError
from ptcollect.stages.comm.layouts import UNEQUAL_LAYOUTS
from ptcollect.stages.comm.requests import AllReduce, Collective, Exchange

_HEADER = struct.Struct("=3q")
_SPREAD = 0x9E3779B1  # odd, so that sizes map to tags one to one

_turns: WeakKeyDictionary[PrivateGroup, Counter[tuple[int, str]]] = WeakKeyDictionary()
"""How many checked messages a group has sent to each peer and received from it, in a stream."""


class _Header(NamedTuple):
    nbytes: int
    layout: int
    turn: int = 0
    """The number of the message between its two ranks. NCCL ignores tags, and matches messages in that order."""


class CheckedTransfer(Transfer):
    """A transfer that fails with a PipelineError unless its peers have the same sizes and layout."""

    _payload: list[Operation]
    """The operations of the request, while `pending` holds those of the headers."""

    def post(self) -> None:
        """Start the headers, and beside them the request."""
        if self.group.is_dropped:
            super().post()  # it raises
        sent, self._expected = self._build_headers()
        self._headers = {peer: _pack(_Header(0, 0)) for peer in self._expected}
        self._sent_headers = {peer: _pack(header) for peer, header in sent.items()}
        sizes = dict.fromkeys(self._expected, _HEADER.size)
        try:
            headers = _tag_by_size(self.group.host).exchange(self._sent_headers, sizes, self._headers, self.tag)
        except RuntimeError as error:
            if isinstance(error, PtcollectError) or not is_network_error(error):
                raise
            self.failure = self._build_error(self._describe_peers(), error)
            raise self.failure from self.failure.__cause__
        self.pending = headers
        self._starts_late = isinstance(self.request, AllReduce) and not self.in_stream  # it takes no tag
        if not self._starts_late:
            super().post()
            self._payload, self.pending = self.pending, headers

    def _exchange(self, request: Exchange, transport: Transport) -> None:
        super()._exchange(request, _tag_by_size(transport))

    def is_done(self) -> bool:
        if self._starts_late or not super().is_done():
            return False
        return all(operation.is_done is not None and operation.is_done() for operation in self._payload)

    def wait(self) -> None:
        """Wait for the headers, and if they match, for the request."""
        super().wait()
        self.failure = self.failure or self._find_mismatch()
        if self.failure is not None:
            self.forget()
            return
        if self._starts_late:
            try:
                super().post()
            except PtcollectError as error:
                self.failure = error
                return
        else:
            self.pending, self._payload = self._payload, []
        super().wait()

    def forget(self) -> None:
        super().forget()
        self._payload = []

    def _build_headers(self) -> tuple[dict[int, _Header], dict[int, _Header]]:
        """Return the headers to send and to expect, by peer."""
        request, layout = self.request, self.request.about.layout
        if isinstance(request, Exchange):
            sent = {peer: packet.data.nbytes for peer, packet in request.send.items()}
            expected = {peer: nbytes for peer, (_, nbytes) in request.receive.items()}
            return self._describe_messages(request, sent, "to"), self._describe_messages(request, expected, "from")
        if isinstance(request, Collective):
            ranks, position, nbytes = request.ranks, request.position, request.tensor.nbytes
        else:
            assert isinstance(request, AllReduce)  # noqa: S101  (the driver posts nothing else)
            ranks, position = tuple(range(self.members.size)), self.members.rank
            nbytes = sum(tensor.nbytes for tensor in (request.tensor, *request.others))
        # If any two ranks differ, two neighbors do. gloo's all-reduce is a ring, and sends only to these.
        neighbors = {ranks[position - 1], ranks[(position + 1) % len(ranks)]} - {ranks[position]}
        headers = dict.fromkeys(neighbors, _Header(nbytes, layout))
        return headers, headers

    def _describe_messages(self, request: Exchange, sizes: Mapping[int, int], direction: str) -> dict[int, _Header]:
        headers = {}
        for peer, nbytes in sizes.items():
            if not (nbytes or request.is_collective):  # the other end may omit an empty message
                continue
            turn = 0
            if self.in_stream:
                turns = _turns.setdefault(self.group, Counter())
                turn = turns[peer, direction] = turns[peer, direction] + 1
            headers[peer] = _Header(nbytes, request.about.layout, turn)
        return headers

    def _find_mismatch(self) -> PipelineError | None:
        for peer, expected in self._expected.items():
            header = _Header(*_HEADER.unpack(bytes(self._headers[peer].tolist())))
            if header != expected:
                problem = _explain_mismatch(expected, header)
                where = f"{self._describe_request()} ({self.request.origin})"
                return PipelineError(f"{where}: {self.members.named(peer)} {problem}")
        return None


def _explain_mismatch(expected: _Header, header: _Header) -> str:
    if header.layout != expected.layout:
        return UNEQUAL_LAYOUTS
    if header.nbytes != expected.nbytes:
        return (
            f"sent {header.nbytes} bytes where {expected.nbytes} bytes are expected; both sides must compute the same "
            "size, so exchange the lengths first if they depend on the data"
        )
    return (
        "sends leaves in another order than this rank receives them, so NCCL would mix them up; make equally many "
        "requests on all ranks, with comm.exchange(send={}, recv={}) where a rank has nothing to do"
    )


def _pack(header: _Header) -> Tensor:
    return torch.frombuffer(bytearray(_HEADER.pack(*header)), dtype=torch.uint8)


def _tag_by_size(transport: Transport) -> Transport:
    """Return `transport` in a form that never delivers a message to a buffer of another size."""
    return cast("Transport", _TaggedBySize(transport)) if isinstance(transport, GlooTransport) else transport


class _TaggedBySize:
    """Mixes the size of each message into its gloo tag. Messages of one size keep different tags."""

    def __init__(self, transport: Transport) -> None:
        self._transport, self.device = transport, transport.device

    def exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], buffers: dict[int, Tensor], tag: int
    ) -> list[Operation]:
        operations = []
        for size in {*receive.values(), *(data.nbytes for data in send.values())}:
            own_send = {peer: data for peer, data in send.items() if data.nbytes == size}
            own_receive = {peer: size for peer in receive if receive[peer] == size}
            operations += self._transport.exchange(own_send, own_receive, buffers, tag ^ size * _SPREAD % TAG_LIMIT)
        return operations
