"""Measures how long training waits for a pipeline: with the host's clock, or with events in the device's stream.

On a device, it can miss the wait of a custom stage that reads from the device during backward. Between FSDP2's shards,
it includes FSDP's copies into and out of its buffers.
"""

from __future__ import annotations

import math
import weakref
from collections import defaultdict, deque
from contextlib import AbstractContextManager, nullcontext
from time import monotonic
from typing import Any

import torch

from ptcollect.foundation.leaves.events import get_current_stream, has_streams, is_capturing, select_device
from ptcollect.foundation.profiling import span
from ptcollect.foundation.torch_internals import profiling
from ptcollect.interpreters.step.meter import Meter, can_watch_loop, list_meters, lock, record_capture

_BATCH = 64  # waits that are read together

# The references are weak, because a backward pass that fails never stops its timer.
_running: dict[Meter, weakref.ref[WaitTimer]] = {}
_unread: defaultdict[torch.device, deque[tuple[Any, Any, list[Meter]]]] = defaultdict(deque)
"""The start event, the end event and the meters of each wait that has not been counted."""


class WaitTimer:
    """Adds the time until `stop`, or until the end of its block, to ``seconds_exposed``. Nested waits count once."""

    def __init__(self, meter: Meter | None, device: torch.device) -> None:
        self._meters = [each for each in list_meters(meter) if each not in _running or _running[each]() is None]
        if not self._meters:
            return
        self._start: Any = monotonic()
        self._stream = None
        if device.type not in ("cpu", "meta"):
            if is_capturing():  # the replays of a graph cannot be timed
                self._start = math.nan
                record_capture(meter)  # FSDP2 may reduce without a pipeline call
            elif has_streams(device):
                self._module: Any = getattr(torch, device.type)
                self._stream = get_current_stream(device)
                self._start = self._record_event()
        for each in self._meters:
            _running[each] = weakref.ref(self)
        self._range = span("exposed wait") if profiling() else None
        if self._range is not None:
            self._range.__enter__()

    def _record_event(self) -> Any:
        event = self._module.Event(enable_timing=True)
        try:
            event.record(self._stream)
        except RuntimeError:  # the device has failed, which the pipeline call must report to the other ranks
            _add_seconds(math.nan, self._meters)
        return event

    def stop(self, *_: object) -> None:
        """End the wait. A device's events are read later, by `read_events`."""
        if not self._meters:
            return
        if self._range is not None:
            self._range.__exit__(None, None, None)
        for each in self._meters:
            _running.pop(each, None)
        if self._stream is None:
            _add_seconds(monotonic() - self._start, self._meters)
            return
        waits = _unread[self._stream.device]
        waits.append((self._start, self._record_event(), self._meters))
        if len(waits) % _BATCH == 0:
            read_events()

    def __enter__(self) -> None:
        pass

    __exit__ = stop


def time_launch(meter: Meter, device: torch.device) -> AbstractContextManager[None]:
    """Time the start or the end of a call within backward, where the host may wait for its peers or for `device`.

    For CPU tensors, those waits are on the communication thread.
    """
    return nullcontext() if device.type == "cpu" else WaitTimer(meter, device)


def read_events() -> set[Meter]:
    """Count the waits that the device has finished, without blocking. Return the meters that have further ones."""
    with lock:
        for device, waits in list(_unread.items()) if _unread and can_watch_loop() else ():
            try:
                with select_device(device):
                    while waits and waits[0][1].query():
                        start, end, meters = waits[0]
                        _add_seconds(start.elapsed_time(end) / 1000, meters)
                        del waits[0]
            except (RuntimeError, ValueError):  # the device has failed, or its events have no time
                while waits:
                    _add_seconds(math.nan, waits.popleft()[2])
        return {meter for waits in list(_unread.values()) for *_, meters in list(waits) for meter in meters}


def record_unknown_wait(meter: Meter | None) -> None:
    """Record a wait that cannot be measured, so that ``seconds_exposed`` is absent from now on."""
    _add_seconds(math.nan, list_meters(meter))


def _add_seconds(seconds: float, meters: list[Meter]) -> None:
    with lock:
        for each in meters:
            each.seconds_exposed += seconds
