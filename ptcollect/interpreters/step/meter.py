"""`Meter`: the counters from which metrics are computed, for one handle or for the whole process."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from dataclasses import dataclass, field

from torch import Tensor

from ptcollect.foundation.leaves.events import is_capturing
from ptcollect.interpreters.step.traffic import Traffic


@dataclass(eq=False)
class Meter:
    """Accumulates the traffic, wait time and other metrics of calls. NaN marks a total that cannot be known."""

    traffic: Traffic = field(default_factory=Traffic)
    seconds_waited: float = 0.0
    skipped: int = 0
    measured: dict[str, Tensor] = field(default_factory=dict)
    seconds_exposed: float = 0.0
    bytes_between_nodes: float = 0.0
    dense_bytes: float = 0.0
    """The bytes that an uncompressed mean at every step would have sent."""
    dense_bytes_between_nodes: float = 0.0
    is_captured: bool = False
    """Whether a CUDA graph has captured one of the calls. Its replays are not counted."""


lock = threading.RLock()
process_meter = Meter()


def list_meters(meter: Meter | None) -> list[Meter]:
    """Return the meters that count a call: that of the process, and `meter` if a handle makes the call."""
    return [process_meter] if meter is None else [process_meter, meter]


def record_capture(meter: Meter | None) -> None:
    """Record that a CUDA graph is capturing a call, for the process and in `meter`."""
    for each in list_meters(meter):
        each.is_captured = True


def can_watch_loop(meter: Meter | None = None) -> bool:
    """Return whether a check of the training loop may read the device, and rely on the calls that `meter` counts.

    During a capture, CUDA forbids querying an event, and freeing a pinned sample would record one in the graph.
    After a call has been captured, replays can repeat it without running any Python.
    """
    misses_replays = meter is not None and meter.is_captured
    return not (misses_replays or is_capturing())


def record_wait_time(seconds: float, meter: Meter | None = None) -> None:
    """Add `seconds` to the time spent waiting for messages, in the process's totals and in `meter`."""
    with lock:
        process_meter.seconds_waited += seconds
        if meter is not None:
            meter.seconds_waited += seconds


def record_call_metrics(measured: Mapping[str, Tensor], meter: Meter | None = None, *, skipped: bool) -> None:
    """Record a finished call's `measured` values and whether it was `skipped`, for the process and in `meter`."""
    with lock:
        for each in list_meters(meter):
            each.skipped += skipped
            each.measured = {**each.measured, **measured}
