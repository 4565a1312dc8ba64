"""Estimates the CPU overhead of preparing, launching and completing requests in Python, excluding tensor arithmetic.

The figures for GPUs are fitted to the counted calls and assumed launch times of ``python -m benchmarks host_time``,
between its fast and its slow host. Those differ by a factor of two.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container
from typing import Any

from ptcollect.errors import warn_caller
from ptcollect.stages.comm.requests import AllReduce, Collective, Exchange, Request

_EXCHANGE = 70e-6  # seconds
_DEVICE_EXCHANGE = 110e-6  # with the launch of its batch of messages
_PLAIN_MESSAGE = 30e-6
_BATCHED_MESSAGE = 70e-6  # with its share of one encoding for all peers
_ENCODED_MESSAGE = 150e-6  # with an encoding and a decoding
_COLLECTIVE = 400e-6  # with its share of the work on a bucket
_DEVICE_COLLECTIVE = 270e-6  # the same, with the kernels that a plan has bound

GPU_STEP = 0.25
"""Seconds of a typical training step on a GPU."""


def estimate_host_seconds(request: Request[Any], *, in_stream: bool) -> float:
    """Estimate the CPU overhead of `request` in seconds. `in_stream` says whether collectives are native calls."""
    if isinstance(request, Exchange) and request.is_batched:
        return _DEVICE_EXCHANGE + len(request.send) * _BATCHED_MESSAGE
    if isinstance(request, Exchange):
        is_encoded = not request.control and any(each.data.numel() < 4 * each.numel for each in request.send.values())
        exchange = _DEVICE_EXCHANGE if in_stream and not request.control else _EXCHANGE
        return exchange + len(request.send) * (_ENCODED_MESSAGE if is_encoded else _PLAIN_MESSAGE)
    if isinstance(request, Collective) and not in_stream:
        return _COLLECTIVE + (len(request.ranks) - 1) * _PLAIN_MESSAGE
    if isinstance(request, (Collective, AllReduce)):
        return _DEVICE_COLLECTIVE if in_stream else _COLLECTIVE
    return 0.0


class HostCostWarning:
    """Warns once for each reducer whose point-to-point messages keep the host busy for longer than a GPU's step."""

    def __init__(self) -> None:
        self._seconds: defaultdict[str, float] = defaultdict(float)
        self._replaceable = {"ring_reduce", "all_to_all_avg", "auto_reduce"}

    def count(self, request: Request[Any]) -> None:
        """Add the estimated host time of a device request to the current call's total."""
        if request.about.stage in self._replaceable:
            self._seconds[request.about.stage] += estimate_host_seconds(request, in_stream=True)

    def end_call(self, steps: int, warned: Container[str]) -> None:
        """Warn if launching a reducer's messages took more estimated CPU time than `steps` typical GPU training steps.

        `steps` is the number of training steps between two pipeline calls. The reducers in `warned` are skipped,
        because they have already had another warning.
        """
        seconds, self._seconds = self._seconds, defaultdict(float)
        for stage, total in seconds.items():
            if total > steps * GPU_STEP and stage not in warned:
                self._replaceable.remove(stage)
                warn_caller(
                    f"{stage}() launches every message from Python, which takes the host about {total:.1f} s per call "
                    "at this world size, longer than a typical GPU training step. average() computes the same mean "
                    'with a few collectives per bucket: use it, or a short name such as "sqrt8". If the buckets are '
                    "small, a larger bucketize(device_cap=...) also reduces the number of messages",
                    RuntimeWarning,
                )
