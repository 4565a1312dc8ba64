"""The base class of the transports that use a torch.distributed backend."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ptcollect.foundation.torch_internals import groups
from ptcollect.interpreters.runtime.transports.transport import Transport, TransportError
from ptcollect.kernels.pool import allocate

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
