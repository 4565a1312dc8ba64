"""`Transport`: the connections of one rank to the others, as the engine uses them."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ptcollect.foundation.torch_internals import groups
from ptcollect.kernels.pool import allocate

CPU = torch.device("cpu")


class TransportError(RuntimeError):
    """A peer has exited, timed out or sent an unexpected message. torch's backends raise their own RuntimeErrors."""


@dataclass(slots=True)
class Operation:
    """A send, a receive or a collective that has been started."""

    action: str
    """What it does, for error messages: ``"sending"``, ``"receiving"`` ..."""
    nbytes: int
    peer: int | None
    """None for a collective or a batch."""
    wait: Callable[[], object]
    """Blocks until the operation has ended, or raises a RuntimeError. It is called once."""
    is_done: Callable[[], bool] | None = None
    """Returns whether `wait` would end at once; None if the transport cannot tell."""


class Transport(ABC):
    """Moves contiguous tensors of `device` between the ranks of a group.

    Messages with the same peer and tag arrive in order. A send may end only when its receive has been started.
    """

    name: str
    device = CPU
    is_eager = False
    """Whether a send can end long before it is received. A call then ends with `confirm_delivery`."""
    round_trip = 0.0
    """Seconds, of the longest link in the group and the same on all ranks; 0 where it is known to be short."""
    allocate_packet: Callable[[int], Tensor] | None = None
    """Allocates a buffer that peers read in place, so it must not change once it is sent; None if unsupported."""

    def __init__(self, timeout: timedelta) -> None:
        self.timeout = timeout

    @abstractmethod
    def exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], buffers: dict[int, Tensor], tag: int
    ) -> list[Operation]:
        """Start one batch of sends and receives, none of which is empty.

        Args:
            send: peer -> bytes.
            receive: peer -> the number of bytes that it sends.
            buffers: peer -> where to receive. For other peers the transport adds a tensor, which may be the sender's.
            tag: tells concurrent exchanges apart.
        """

    @abstractmethod
    def all_reduce(self, tensor: Tensor) -> list[Operation]:
        """Start summing `tensor` over all ranks, in place."""

    @abstractmethod
    def close(self) -> None:
        """Close all connections, so that waits fail at once, here and on the peers."""

    def has_lost_peer(self) -> bool:
        """Return whether a peer is known to have closed its connections. This never blocks."""
        return False

    def confirm_delivery(self) -> list[Operation]:
        """Start sending acknowledgments for the data received, and receiving acknowledgments for the data sent."""
        return []

    def is_connected(self, peer: int) -> bool:
        """Return whether an exchange with `peer` starts without waiting for a new connection."""
        return True

    def flush(self) -> None:  # noqa: B027  (most transports queue nothing)
        """Let queued transfers finish before a normal `close`."""

    def set_timeout(self, timeout: timedelta) -> None:
        """Change how long a wait may take."""
        self.timeout = timeout


def first_line(error: Exception) -> str:
    """Return the first line of a network error's message, without gloo's source location and advice.

    NCCL's first line is generic, so its "Last error" is appended.
    """
    text = str(error).splitlines()[0] if str(error) else type(error).__name__
    text = re.sub(r"^\[\S*\] ", "", text).split(". This is typically")[0]
    cause = re.search(r"\n.*Last error: *\n?(\S.*)", str(error), re.IGNORECASE)
    return f"{text.rstrip()}. Last error: {cause[1].strip()}" if cause else text


# The base class of the transports that use a torch.distributed backend.


# gloo raises plain RuntimeErrors.
_NETWORK = re.compile(r"gloo/transport|connect|closed|closure|time[d ]*out|given up|process ends|abort", re.IGNORECASE)


class BackendTransport(Transport):
    """A transport over a backend such as ``ProcessGroupGloo``, which it releases when it is closed."""

    def __init__(self, backend: Any, timeout: timedelta) -> None:
        super().__init__(timeout)
        self._backend = backend

    def set_timeout(self, timeout: timedelta) -> None:
        super().set_timeout(timeout)
        groups.set_timeout(self._get_backend(), timeout)

    def _get_backend(self) -> Any:
        if (backend := self._backend) is None:
            raise TransportError("the connection is already closed")
        return backend

    def _add_buffers(self, receive: Mapping[int, int], buffers: dict[int, Tensor]) -> None:
        for peer in receive:
            if peer not in buffers:
                buffers[peer] = allocate(receive[peer], torch.uint8, self.device)

    def _start_all_reduce(self, tensor: Tensor) -> Any:
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.SUM  # type: ignore[assignment]
        options.timeout = self.timeout
        return self._get_backend().allreduce([tensor], options)


def is_network_error(error: RuntimeError) -> bool:
    """Return whether `error` is a connection or peer failure, rather than a lack of memory or a wrong argument."""
    return isinstance(error, (TransportError, dist.DistError)) or bool(_NETWORK.search(str(error)))
