"""Lets the transfers on devices finish before a group ends normally.

A finished kernel is not enough: NCCL's proxy thread may still be sending what the kernel has handed to it. So a rank
stays until all ranks have finished their kernels, or for a second after its own.

torch's watchdog must also have seen them finish. Otherwise the abort races with its last check, and it logs an error.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from datetime import timedelta

import torch

from ptcollect.interpreters.runtime.transports.stream_ordered import StreamOrderedTransport
from ptcollect.interpreters.runtime.transports.transport import CPU, Transport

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
