"""`Arrivals`: passes gradients from a running backward pass to the call that is already synchronizing them.

A backward pass delivers leaves, and the call waits only for those that it needs next. So the first buckets are sent
while later gradients are still being computed.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future
from datetime import timedelta
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from ptcollect.engine.call.usage import INTERRUPTED, Prediction, Usage
from ptcollect.errors import PeerLostError, PipelineError
from ptcollect.foundation.leaves.events import get_current_stream, record_event
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import at_end_of_backward, graph_task
from ptcollect.stages.comm.residual import ResidualReuse


class Arrivals:
    """The gradients that one backward pass has produced so far, shared with the call that synchronizes them."""

    def __init__(self, like: Leaves, expected: Usage, *, certain: bool, early: bool = True) -> None:
        self.early = early
        """Whether the call may send before it knows which leaves were used; the same on all ranks."""
        self.like = like
        """Path -> a template with the leaf's shape, dtype, device and strides, for every leaf that may be delivered."""
        self.usage = expected
        """The leaves that the call starts with, the same on all ranks; when it has ended, those that any rank used."""
        self.certain = certain
        """Whether every rank delivers all expected leaves. Otherwise the ranks compare their used leaves at the end."""
        self.prediction: Prediction | None = None
        """Set by an adapter before the call starts, if the previous one has asked for it."""
        self.wants_prediction = False
        """Set by the call: whether the used leaves change, so that the next call would gain from a prediction."""
        self.reuse: ResidualReuse | None = None
        """Set by an adapter whose residuals may be updated in place."""
        self.doubts: set[str] | None = None
        """Set by an adapter whose deliveries are final only at `finish`: why it may have to discard the result."""
        self.listener: Callable[[], None] = lambda: None
        """Called after every change, on the thread that made it."""
        self.delivered_at: dict[str, int] = {}
        """Path -> the number of leaves that earlier deliveries brought."""
        self._here: Leaves = {}
        self._awaited: set[str] = set()  # other leaves are not worth waking a thread for
        self._unused: set[str] = set()
        self._ready: dict[str, Any] = {}  # the event that follows each leaf
        self._unrecorded: dict[str, Any] = {}  # the streams of delivered leaves that no event follows yet
        self._parts: dict[str, list[str]] = {}  # each leaf's part, without some of the leaves that have arrived
        self._readers: set[Any] = set()  # the streams in which leaves have been taken
        self._over = False
        self.failure: Exception | None = None
        """Why the pass failed on this rank, if it did."""
        self._graph_tasks: dict[int, _GraphTask] = {}
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._news = self._seen = 0

    # On the backward thread.

    def watch(self) -> bool:
        """Start monitoring the current autograd graph task for failure, and return whether it was not monitored before.

        With reentrant activation checkpointing, one backward pass has several graph tasks.
        """
        number = graph_task()
        new = number not in self._graph_tasks and number != -1
        if new:
            self._graph_tasks[number] = _GraphTask()
        return new

    def deliver(self, leaves: Mapping[str, Tensor], unused: Iterable[str] = ()) -> None:
        """Pass the finished gradients `leaves` from backward to the pipeline call that synchronizes them.

        The gradients must not be modified until that call ends. `unused` names the parameters that this backward pass
        did not use. Their gradients are included only if another rank used them.
        """
        # Backward may run in other streams than the one it began in, so `take` waits for these events.
        events = {}
        for path, leaf in leaves.items():
            if not leaf.is_cpu:
                device = leaf.device
                if device not in events:
                    events[device] = record_event(device)
                self._ready[path] = events[device]
        with self._lock:
            self._unused.update(unused)
            self.delivered_at |= dict.fromkeys(leaves, len(self._here))
            self._here |= leaves
            can_resume = self._announce(is_awaited=not self._awaited.isdisjoint(leaves))
        if can_resume:
            self.listener()

    def deliver_one(self, path: str, leaf: Tensor) -> None:
        """Like `deliver`, for a single gradient. A plain module calls this for every parameter.

        One event follows all such gradients of a stream, when a part is complete or a gradient is taken.
        """
        stream = None if leaf.is_cpu else get_current_stream(leaf.device)
        with self._lock:  # entering the condition takes the same lock, but through Python code
            if stream is not None:
                self._unrecorded[path] = stream
            self.delivered_at[path] = len(self._here)
            self._here[path] = leaf
            if self._completes_part(path):
                self._record_events()
            can_resume = self._announce(is_awaited=path in self._awaited)
        if can_resume:
            self.listener()

    def _completes_part(self, path: str) -> bool:
        part = self._parts.get(path)
        while part and part[-1] in self._here:
            part.pop()
        return part == []

    def _record_events(self) -> None:
        """Record one event in each stream that has produced gradients for `deliver_one` since the last time."""
        streams, self._unrecorded = self._unrecorded, {}
        last_stream = event = None
        for path, stream in streams.items():
            if last_stream is None or stream != last_stream:
                last_stream, event = stream, stream.record_event()
            self._ready[path] = event

    def _announce(self, *, is_awaited: bool) -> bool:
        """Wake the threads that wait for a delivery, and return whether resuming the call may do anything."""
        if is_awaited:
            self._news += 1
            self._changed.notify_all()
        return is_awaited or not self._awaited or not self.open

    def select(self, paths: Collection[str]) -> Arrivals:
        """Return a finished `Arrivals` that holds only the delivered gradients `paths`."""
        like = {path: leaf for path, leaf in self.like.items() if path in paths}
        usage = Usage(self.usage.paths.intersection(paths), self.usage.sparse.intersection(paths))
        part = Arrivals(like, usage, certain=self.certain, early=self.certain)
        part.failure = self.failure
        part.deliver({path: self._here[path] for path in like}, self._unused.intersection(paths))
        part._ready = {path: event for path, event in self._ready.items() if path in paths}  # in their own streams
        part.finish()
        return part

    def finish(self) -> None:
        """Mark the backward pass as complete. Gradients that were not delivered count as zeros on this rank."""
        with self._lock:
            self._over = True
            self._news += 1
            self._changed.notify_all()
        self.listener()

    def interrupt(self) -> None:
        """Stop waiting for gradients if the synchronization was started speculatively, and mark its result as invalid.

        It is speculative if the delivered gradients are not final until `finish`. After the interruption, a later
        pipeline call does not have to wait for this backward pass.
        """
        if self.doubts is not None and self.open:
            self.doubts.add(INTERRUPTED)
            self.finish()

    def wait_for_readers(self) -> None:
        """Make the current streams wait for the call's queued work, so that a delivered gradient can be overwritten."""
        for stream in list(self._readers):
            get_current_stream(stream.device).wait_stream(stream)

    def abort(self, failure: Exception) -> None:
        """Mark the backward pass as failed, so that every wait for gradients raises `failure`."""
        with self._changed:
            self.failure = self.failure or failure
            self._news += 1
            self._changed.notify_all()
        self.listener()

    def abort_if_broken(self) -> None:
        """Abort if gradients are still missing and the backward pass has stopped with an exception."""
        if self.open and self.broke_off:
            self.abort(PipelineError(_BROKEN))

    @property
    def delivered(self) -> Leaves:
        """The gradients that backward has delivered so far, except those of parameters that this rank did not use."""
        with self._changed:
            return {path: leaf for path, leaf in self._here.items() if path not in self._unused}

    @property
    def absent(self) -> frozenset[str]:
        """See `Prediction.absent`."""
        return frozenset() if self.prediction is None else self.prediction.absent

    @property
    def has_unexpected(self) -> bool:
        """Whether one of the `absent` leaves has been delivered."""
        with self._changed:
            return not self.absent.isdisjoint(self._here)

    @property
    def broke_off(self) -> bool:
        """Whether autograd has stopped the backward pass because of an exception."""
        return any(map(_GraphTask.broke_off, list(self._graph_tasks.values())))

    # On the thread that runs the call.

    def expect_parts(self, parts: Iterable[Sequence[str]], absent: Collection[str]) -> None:
        """Announce the groups of gradients that the call will take together, apart from the `absent` ones."""
        by_path: dict[str, list[str]] = {}
        for paths in parts:
            awaited = [path for path in paths if path not in absent] if absent else list(paths)
            by_path |= dict.fromkeys(awaited, awaited)
        self._parts = by_path

    def there(self, paths: Sequence[str]) -> bool:
        """Return whether the gradients `paths` are ready or backward has ended, so that `wait` would not block.

        Otherwise, arrange for waiting threads to be woken when the last missing entry of `paths` is delivered.
        """
        with self._lock:
            for path in () if self._over or self.failure is not None else reversed(paths):
                if path not in self._here:
                    self._awaited.add(path)
                    return False
            return True

    def wait(self, paths: Sequence[str], timeout: timedelta) -> None:
        """Block until `paths` have arrived or the pass is over.

        Raises:
            PipelineError: the backward pass was aborted.
            PeerLostError: the gradients did not arrive within `timeout`.
        """
        end = monotonic() + timeout.total_seconds()
        with self._lock:
            while not (self.there(paths) or self._changed.wait_for(lambda: self.there(paths), _LOOK_AGAIN)):
                if self.broke_off:
                    self.failure = PipelineError(_BROKEN)
                elif monotonic() > end:
                    raise self._build_timeout_error(paths, timeout)
            if self.failure is not None:
                raise self.failure

    @property
    def open(self) -> bool:
        """Whether the backward pass may still deliver gradients."""
        is_complete = self.doubts is None and self.like.keys() <= self._here.keys()
        return not (self._over or self.failure is not None or is_complete)

    def list_awaited(self) -> list[str]:
        """Return the paths to pass to `wait` in order to block until the backward pass can deliver nothing more."""
        return [*reversed(self.like), *([] if self.doubts is None else [_END])]

    def wait_for_job_or_arrival(self, job: Future[Any]) -> bool:
        """Wait for the future `job` to finish or for new gradients to arrive, and return whether `job` has finished."""
        with self._changed:
            self._changed.wait_for(lambda: job.done() or self._news > self._seen, _LOOK_AGAIN)
            if job.done():
                return True
            self._seen = self._news
            return False

    def wake(self, _: object = None) -> None:
        """Wake the thread that is blocked in `wait_for_job_or_arrival`, so that it rechecks its condition."""
        with self._changed:
            self._changed.notify_all()

    def take(self, paths: Iterable[str]) -> Leaves:
        """Return the gradients `paths`, with zeros for undelivered ones. The caller must have waited for them."""
        paths = list(paths)
        with self._lock:
            if not self._unrecorded.keys().isdisjoint(paths):  # they arrived before their part was known, or complete
                self._record_events()
        pending = [path for path in paths if path in self._ready]
        events = dict(zip(map(self._ready.pop, pending), pending, strict=True))  # one for each delivery
        streams = {}
        for event, path in events.items():
            device = self._here[path].device
            if device not in streams:
                streams[device] = get_current_stream(device)
            streams[device].wait_event(event)
        self._readers.update(streams.values())
        leaves: dict[str, Any] = dict(zip(paths, map(self._here.get, paths), strict=True))
        for path, leaf in leaves.items():
            if leaf is None or leaf.is_sparse or path in self.usage.sparse:
                leaves[path] = self.usage.conform(path, leaf, self.like[path])
        return leaves

    def take_zeros(self, paths: Iterable[str]) -> Leaves:
        """Return zeros in place of the leaves `paths`, as the result of a pass in which no rank had samples."""
        return {path: torch.zeros_like(leaf) for path, leaf in self.take(paths).items()}

    def _build_timeout_error(self, wanted: Sequence[str], timeout: timedelta) -> PeerLostError:
        absent = [path for path in wanted if path not in self._here]
        others = f" and {len(absent) - 1} more" if len(absent) > 1 else ""
        return PeerLostError(
            f"no gradient of {absent[0]!r}{others} arrived from backward within {timeout.total_seconds():g} s; with "
            "DDP, pass the DDP module itself to as_ddp_hook(), so that the hook expects only the parameters that DDP "
            f"manages; with overlap(), call handle.wait() after each backward; {UNSEEN_WAIT}"
        )


UNSEEN_WAIT = (
    "a wrapper of the DDP hook that waits for a bucket must call future.wait(), and not torch.futures.wait_all, "
    "collect_all or future.done()"
)
_BROKEN = "the backward pass on this rank was interrupted before it finished"
_END = "<the end of the pass>"  # never delivered
_LOOK_AGAIN = 0.2  # seconds


def is_any_open(passes: Sequence[Arrivals]) -> bool:
    """Return whether any of the backward `passes` may still deliver gradients.

    This first calls `interrupt` on each pass, which ends it if its gradients can be synchronized again later.
    """
    for arrivals in list(passes):
        arrivals.interrupt()
    return any(arrivals.open and not arrivals.broke_off for arrivals in list(passes))


def check_no_open_pass(passes: Sequence[Arrivals]) -> None:
    """Raise a PipelineError if one of `passes` still expects gradients, since a call queued after it would deadlock."""
    if passes and is_any_open(passes):
        raise PipelineError(
            "this pipeline call would deadlock: an earlier call on the same process group is waiting for gradients "
            "that are still expected from backward; make this call after backward, or on another group, such as one "
            "from dist.new_group(). The backward pass of a differentiable call, such as all_gather, always needs "
            "another group. If the result of that call is only logged, detach() its input instead"
        )


class _GraphTask:
    """Detects whether a run of the autograd engine was aborted, which frees its callbacks without running them."""

    def __init__(self) -> None:
        ended = self._ended = threading.Event()

        def end() -> None:
            ended.set()

        self._callback = weakref.ref(end)
        at_end_of_backward(end)

    def broke_off(self) -> bool:
        return self._callback() is None and not self._ended.is_set()
