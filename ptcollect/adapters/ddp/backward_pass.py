"""One backward pass under the DDP hook: its buckets, and the call that works on them."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future as Job
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor
from torch.futures import Future

from ptcollect.adapters.handle import GradientHandle
from ptcollect.adapters.join import choose_join_weight
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.gradients import run_deferred
from ptcollect.foundation.state.checkpoint import merged, quiet
from ptcollect.foundation.torch_internals import graph_task, in_autograd_node
from ptcollect.foundation.torch_internals.models import ddp_divides_by_active_ranks, ddp_is_joining
from ptcollect.interpreters.runtime.engine import start_in_backward
from ptcollect.interpreters.step.arrivals import Arrivals
from ptcollect.interpreters.step.replica_probe import ReplicaProbe
from ptcollect.interpreters.step.usage import Usage
from ptcollect.stages.comm.reuse import ResidualReuse


class BucketHandle(GradientHandle):
    """What a `BackwardPass` uses of its hook."""

    _names: dict[Tensor, str] | None
    """Those of the parameters; None if each bucket is a tree of its own."""
    _ddps: WeakSet[torch.nn.Module] | None
    _expected: Usage
    _reuse: ResidualReuse
    _postponed: list[Callable[[], None]]


class BackwardPass:
    """Starts the call at its first bucket, and completes the futures of all buckets when that has ended."""

    def __init__(self, hook: BucketHandle, arrivals: Arrivals, probe: ReplicaProbe | None) -> None:
        self.hook = hook
        self.arrivals = arrivals
        self.probe = probe
        self.buckets: dict[str, Tensor] = {}
        """Name -> its place in DDP's buckets, of all parameters that have come."""
        self.ended = False
        self._failure: BaseException | None = None
        self._waiting: list[tuple[Tensor, Future[Tensor]]] = []
        self._lock = threading.Lock()
        self._done = threading.Event()
        self._started = self._is_untracked = False
        self._joined = graph_task() == -1

    @property
    def complete(self) -> bool:
        """Whether all buckets have come."""
        return self.hook._like.keys() <= self.buckets.keys()

    def take(
        self, buffer: Tensor, gradients: dict[str, Tensor], unused: set[str], failure: Exception | None
    ) -> torch.futures.Future[torch.Tensor]:
        """Hand over the gradients of a bucket; the future is complete when the results are in `buffer`."""
        future: Future[Tensor] = Future(devices=[buffer.device] if buffer.device.type in ("cuda", "xpu") else [])
        with self._lock:
            if self.ended:
                future.set_result(buffer)
            else:
                self._waiting.append((buffer, future))
        if failure is not None:
            self.arrivals.abort(failure)
        self.arrivals.watch()
        self.buckets |= gradients
        self.arrivals.deliver(gradients, unused)
        if not self._started:
            self._started = True
            job = self._start_call()
            if job.done() and not buffer.is_cpu and in_autograd_node():
                # The rest of backward would wait for this bucket's transfers if it took the result now.
                self.hook._postponed.append(partial(self._end, job))
            else:
                job.add_done_callback(self._end)
        return future

    def _start_call(self) -> Job[Any]:
        hook, arrivals, ddps = self.hook, self.arrivals, list(self.hook._ddps or ())
        options = {**hook._options, "donate": arrivals.certain, "deferred": arrivals.deferred, "probe": self.probe}
        if is_joining := any(map(ddp_is_joining, ddps)):
            divides_by_active = any(map(ddp_divides_by_active_ranks, ddps))
            options["weight"] = choose_join_weight(hook.pipeline, options, self._joined, divides_by_active)
        if self._joined:
            return start_in_backward(hook.pipeline, arrivals, quiet(hook.state, hook.pipeline.by_state_key), options)
        arrivals.reuse = hook._reuse
        # The last pass has shown whether giving up the earlier state saves any memory.
        is_in_place, hook._reuse.was_offered = hook._reuse.was_offered, False
        if hook.step_state.begin_pass(is_in_place=is_in_place, is_joining=is_joining):
            hook._reuse.release()
        return start_in_backward(hook.pipeline, arrivals, hook.step_state.current, options)

    def _end(self, job: Job[Any]) -> None:
        """Write the results and complete the futures, also after an error."""
        try:
            result, state = job.result()
            run_deferred(self.arrivals.deferred)
            self._write(result)
            if self._joined:
                self.hook.state = merged(self.hook.state, state, self.hook.pipeline.by_state_key)
            else:
                self.hook.step_state.current, self._is_untracked = state, True
            self.hook.steps += 1
            if self.hook._names is not None:
                self.hook._expected = self.arrivals.usage
        except BaseException as error:  # whatever it is, DDP waits for the futures
            self._failure = self.arrivals.failure or error
        self.hook._reuse.end_step()
        with self._lock:
            self.ended = True
        for buffer, future in self._waiting:
            future.set_result(buffer)
        self._waiting.clear()
        self._done.set()

    def track_gradients(self) -> None:
        """Report the results to the hook's `StepState`, once DDP has written them to ``.grad``."""
        if self._is_untracked:
            self._is_untracked = False
            paths, names = self.arrivals.usage.paths, self.hook._names or {}
            self.hook.step_state.end_pass(lambda: {name: param for param, name in names.items() if name in paths})

    @torch.no_grad()
    def _write(self, result: dict[str, Tensor]) -> None:
        for name, gradient in self.buckets.items():
            value = result.get(name)
            if value is None and name not in self.arrivals.usage.paths:
                continue  # no rank used it, and DDP leaves such a gradient alone
            self._check(name, gradient, value)
            if value is not gradient and value is not None:
                gradient.copy_(value)

    def _check(self, name: str, gradient: Tensor, result: Tensor | None) -> None:
        """A wrong result in a future fails far away, so it is an error here."""
        if result is None or (result.shape, result.dtype) != (gradient.shape, gradient.dtype):
            got = "nothing" if result is None else f"{tuple(result.shape)} {result.dtype}"
            raise PipelineError(
                f"{self.hook!r}: leaf {name!r} went in as {tuple(gradient.shape)} {gradient.dtype} and came out as "
                f"{got}; every stage must return what it was given"
            )

    def raise_failure(self, *, wait: bool = False) -> None:
        """Raise what went wrong, once; earlier than after DDP's own end it would break DDP's next step."""
        if wait:
            self._done.wait()
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure
