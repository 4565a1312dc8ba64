"""`metrics`: communication statistics for logging, which cover every way of running a pipeline."""

from __future__ import annotations

import math
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, fields
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.events import get_current_stream, has_streams, is_capturing, select_device
from ptcollect.foundation.profiling import span
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.spans import list_tensors
from ptcollect.foundation.torch_internals import profiling
from ptcollect.foundation.value import read_boolean
from ptcollect.stages.comm.requests import AllReduce, Collective, Exchange, Request
from ptcollect.transforms.error_feedback import unpack_residual

_before = {"bytes": 0.0, "seconds_waited": 0.0, "skipped": 0.0}


@eager
def metrics(state: State | None = None, *, totals: bool = False) -> dict[str, float]:
    """Return metrics for logging, which cover all pipelines of this process since the previous call.

    It works with every way of running a pipeline: direct calls, `sync_grads`, `overlap` and hooks.

    Args:
        state: the pipeline's state, such as ``handle.state``, for the residual norm; None: that norm is 0.
        totals: return the totals since the process started and reset nothing, as a handle's ``metrics()`` does.

    Returns:
        A dict of this rank's values:

        - ``bytes``: bytes sent, as `traffic` counts them;
        - ``seconds_waited``: time spent waiting for messages, due to the network or a slow rank. With `overlap` and
          hooks, backward continues meanwhile. Waits in device streams, as with NCCL, are not counted;
        - ``skipped``: steps that were skipped to keep NaN or Inf out of the state. A pipeline without state, such as
          ``"dense"``, does not look for them and always reports 0; add `skip_nonfinite` to count them;
        - ``residual_norm``: the Euclidean norm of all residuals in `state`;
        - ``grad_norm``: the gradient norm before the latest `clip_by_global_norm`, if one has run. To measure it
          without clipping, use a large bound such as 1e9.

        Totals also have these keys, each of which is absent if its value cannot be known:

        - ``bytes_between_nodes``: the part of ``bytes`` that was sent to other nodes;
        - ``compression_ratio``: the bytes of an uncompressed mean of the same tensors at every step, divided by
          ``bytes``. Under FSDP2 with a gradient pipeline, both sides also count what FSDP2 sends itself, such as the
          weights that it gathers. On several nodes, both count only the bytes that leave the node;
        - ``seconds_exposed``: time for which training waited for the pipeline. On a GPU, it covers the steps that the
          device has finished.

        These three are absent with `Peers`, and from a hook that was pickled during training. The ratio is also absent
        with sparse gradients, and until this rank has sent a payload, on several nodes to another node. It treats every
        call as a mean, including `all_gather` and `broadcast`. ``seconds_exposed`` is absent under a wrapped DDP hook,
        and after the capture of a CUDA graph. Two hooks in one backward pass can report the same wait. ``bytes``
        excludes torch's own collectives, apart from a reduce-scatter that ``"dense"`` leaves to FSDP2. In a ring
        without ``shard()``, one rank sends all that leaves its node, so add up the node's ranks.

    Raises:
        TypeError: `state` is not a dict or None.

    >>> import torch, ptcollect as pc
    >>> pc.metrics().keys() >= {"bytes", "residual_norm", "seconds_waited"}
    True
    """
    if state is not None and not isinstance(state, dict):
        raise TypeError(f"metrics(state): expected a pipeline's state, such as hook.state, got {type(state).__name__}")
    if read_boolean("metrics(totals=...)", totals):
        return read_totals(process_meter, state or {})
    with lock:
        now = _read_counters(process_meter)
        since = {name: value - _before[name] for name, value in now.items()}
        _before.update(now)
    latest = {name: float(value) for name, value in process_meter.measured.items()}
    return {**since, "residual_norm": _residual_norm(state or {}), **latest}


@eager
def read_totals(meter: Meter, state: State, copies: int = 1) -> dict[str, float]:
    """Return the totals of `meter` under the keys of `metrics`. `copies` ranks of the node send the same gradients."""
    is_unread = meter in read_events() and not meter.seconds_exposed
    sent, dense, stock = count_link_bytes(meter, copies)
    gains = {
        "bytes_between_nodes": meter.bytes_between_nodes,
        "compression_ratio": (dense + stock) / (sent + stock) if dense and sent else math.nan,
        "seconds_exposed": math.nan if is_unread else meter.seconds_exposed,
    }
    return {
        **_read_counters(meter),
        "residual_norm": _residual_norm(state),
        **{name: float(value) for name, value in meter.measured.items()},
        **{name: value for name, value in gains.items() if not math.isnan(value)},
    }


def count_link_bytes(meter: Meter, copies: int = 1) -> tuple[float, float, float]:
    """Return the bytes of the pipelines, those of the means that they replace, and those of FSDP2's own collectives.

    On several nodes, these are the bytes that leave the node.
    """
    if meter.dense_bytes_between_nodes:
        return meter.bytes_between_nodes, meter.dense_bytes_between_nodes / copies, meter.stock_bytes_between_nodes
    return meter.traffic.bytes, meter.dense_bytes, meter.stock_bytes


def _read_counters(meter: Meter) -> dict[str, float]:
    return {
        "bytes": float(meter.traffic.bytes),
        "seconds_waited": meter.seconds_waited,
        "skipped": float(meter.skipped),
    }


def _residual_norm(state: State) -> float:
    return math.sqrt(sum(float(torch.linalg.vector_norm(leaf)) ** 2 for leaf in _iterate_residuals(state)))


def _iterate_residuals(state: Mapping[str, Any]) -> Iterator[Tensor]:
    for name, value in state.items():
        if name == "residual":
            yield from (unpack_residual(tensor) for residual in value.values() for tensor in list_tensors(residual))
        elif isinstance(value, dict):
            yield from _iterate_residuals(value)


# Counts what this process sends: ``with pc.traffic() as t: ...``.


_lock = threading.Lock()
_active: list[Traffic] = []


@dataclass
class Traffic:
    """Counters of the data that one rank has passed to the network.

    >>> import ptcollect as pc
    >>> with pc.traffic() as t:
    ...     pass
    >>> t
    Traffic(bytes=0, messages=0, rounds=0, agreement_bytes=0)
    """

    bytes: int = 0
    """Payload bytes sent. A native all-reduce is counted as a ring, whatever the backend does inside."""
    messages: int = 0
    """Payload messages sent; empty transfers are not counted."""
    rounds: int = 0
    """Exchanges and collectives that carried payload, summed over leaves or buckets."""
    agreement_bytes: int = 0
    """Bytes of metadata sent for the consistency check that precedes the payload."""

    def count(self, request: Request[object], rank: int, size: int) -> None:
        """Add the traffic that `rank`, in a group of `size` ranks, sends for `request`."""
        if isinstance(request, Exchange):
            sizes = [packet.data.nbytes for packet in request.send.values() if packet.data.nbytes]
            if request.control:
                self.agreement_bytes += sum(sizes)
            else:
                self.bytes += sum(sizes)
                self.messages += len(sizes)
                self.rounds += 1
        elif isinstance(request, Collective):
            self.bytes += request.sent_bytes
            self.messages += len(request.ranks) - 1 if request.part else 0
            self.rounds += 1
        elif isinstance(request, AllReduce):
            numel = sum(map(Tensor.numel, request.others), request.tensor.numel())
            share, longer = divmod(numel, size)
            self.bytes += 2 * (numel - share - (rank < longer)) * request.tensor.itemsize
            self.messages += 2 * (size - 1)
            self.rounds += 1


def by_rank(ranks: Sequence[Traffic]) -> dict[str, Any]:
    """Return a dict from the name of each `Traffic` counter to the list of its values on `ranks`."""
    return {field.name: [getattr(each, field.name) for each in ranks] for field in fields(Traffic)}


@contextmanager
def traffic() -> Iterator[Traffic]:
    """Count everything that pipelines of this process send while the block runs, on any thread.

    Returns:
        A context manager that yields a `Traffic`, whose counters grow with each call and match `simulate` exactly.

    >>> import torch, ptcollect as pc
    >>> with pc.traffic() as t:
    ...     _ = pc.scale(2.0)(torch.ones(3))
    >>> t.bytes
    0
    """
    counter = Traffic()
    with _lock:
        _active.append(counter)
    try:
        yield counter
    finally:
        with _lock:
            _active[:] = [other for other in _active if other is not counter]


def count(request: Request[object], rank: int, size: int) -> None:
    """Add the traffic of `request` to the counters of all open `traffic` blocks."""
    if _active:
        with _lock:
            for counter in _active:
                counter.count(request, rank, size)


# `Meter`: the counters from which metrics are computed, for one handle or for the whole process.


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
    stock_bytes: float = 0.0
    """The bytes of the collectives that FSDP2 runs itself, with or without a pipeline."""
    stock_bytes_between_nodes: float = 0.0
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


# Measures how long training waits for a pipeline: with the host's clock, or with events in the device's stream.
#
# On a device, it can miss the wait of a custom stage that reads from the device during backward. Between FSDP2's
# shards, it includes FSDP's copies into and out of its buffers.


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
        if _unread and can_watch_loop():
            for device, waits in list(_unread.items()):
                _count_finished_waits(device, waits)
        waiting_meters: set[Meter] = set()
        for waits in list(_unread.values()):
            for _, _, meters in list(waits):
                waiting_meters.update(meters)
        return waiting_meters


def _count_finished_waits(device: torch.device, waits: deque[tuple[Any, Any, list[Meter]]]) -> None:
    """Remove the `waits` that `device` has finished, and add their times to their meters."""
    try:
        with select_device(device):
            while waits and waits[0][1].query():
                start, end, meters = waits[0]
                _add_seconds(start.elapsed_time(end) / 1000, meters)
                del waits[0]
    except (RuntimeError, ValueError):  # the device has failed, or its events have no time
        while waits:
            _add_seconds(math.nan, waits.popleft()[2])


def record_unknown_wait(meter: Meter | None) -> None:
    """Record a wait that cannot be measured, so that ``seconds_exposed`` is absent from now on."""
    _add_seconds(math.nan, list_meters(meter))


def _add_seconds(seconds: float, meters: list[Meter]) -> None:
    with lock:
        for each in meters:
            each.seconds_exposed += seconds
