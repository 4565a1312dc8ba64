"""`Communicator`: runs the pipeline calls on one process group in order, over internal duplicates of that group."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Coroutine, Generator
from functools import partial
from time import monotonic
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from ptcollect.engine.call.arrivals import Arrivals, check_no_open_pass
from ptcollect.engine.call.caller import Caller, Outcome
from ptcollect.engine.call.control import Control, run_control
from ptcollect.engine.call.endpoint import Endpoint
from ptcollect.engine.call.order import Order, choose_order
from ptcollect.engine.call.phases import CallSteps, is_local_step
from ptcollect.engine.call.scheduler import drive
from ptcollect.engine.distributed.call_queue import CallQueue, CallStatus, Job, Steps
from ptcollect.engine.distributed.first_run import log_first_run
from ptcollect.engine.distributed.group_set import EarlierFailureError, GroupSet
from ptcollect.engine.distributed.joint_axes import MeshGrid
from ptcollect.engine.distributed.prefetch import Begun, Prefetched
from ptcollect.engine.distributed.process_groups import Members
from ptcollect.engine.distributed.streams import SideStreams, StreamFuture, find_leaves
from ptcollect.errors import PeerLostError, PipelineError
from ptcollect.foundation.options import Options
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import fingerprint
from ptcollect.stages.pipeline import Pipeline

_LAST_SECONDS = 5.0
_MPS = torch.device("mps", 0)


class Communicator:
    """Runs the pipeline calls on one process group or device mesh, in the order in which they were made.

    Delayed rounds have a second communicator, whose connections `lane` names, so that no other call waits for them.
    They send through host memory, and so do not take part in NCCL's order of launches.
    """

    def __init__(self, dims: list[Members], lane: str = "", grid: MeshGrid | None = None) -> None:
        self.queue = CallQueue()
        self._status = CallStatus()
        self.groups = GroupSet(dims, self._status, self.queue, lane, grid)
        self.dims, self.endpoint = self.groups.dims, self.groups.endpoint
        self.stalls, self.watchdog = self.groups.stalls, self.groups.watchdog
        self.has_peers = any(members.size > 1 for members in dims)
        self.entered = self.ended = 0
        """The calls that the program has begun and ended, without local steps and calls in the background."""
        self.names = [f"calls {fingerprint(str((list(self.dims), each.identity))).hex()}" for each in dims]
        """A name for each dim, identical on all ranks along that dim."""
        self.compared: WeakValueDictionary[int, Tensor] = WeakValueDictionary()  # by id, as tensors are hard to compare
        self.begun: list[Begun] = []  # calls whose results are needed later
        self._streams = SideStreams()
        self._has_connected = False
        self._background: Communicator | None = None
        # Other kinds of groups cannot always be duplicated, and a mesh with several dims sends nothing in advance.
        self._has_background = not lane and self.has_peers and [type(each) for each in dims] == [Members]

    def connect(self, devices: Collection[torch.device]) -> None:
        """Eagerly connect the internal process groups for tensors on `devices`, if this communicator is still unused.

        It does not reconnect after a failed call, because only some ranks may need to reconnect then.
        """
        if not (self._status.number or self._has_connected or self.queue.passes):
            self._has_connected = True
            self.queue.run(self._connect_dims([each for each in self.dims.values() if each.size > 1], devices))

    def _open_background(self) -> Communicator:
        """Return the communicator of the delayed rounds."""
        if self._has_background and self._background is None:
            self._background = Communicator(list(self.dims.values()), "background/")
        if self._background is None:
            return self
        self._background.stalls.count_steps = self.stalls.count_steps
        return self._background

    def connect_background(self) -> None:
        """Call `connect` for the delayed rounds, if they have their own communicator."""
        if self._has_background:
            self._open_background().connect([torch.device("cpu")])

    def _connect_dims(self, dims: list[Members], devices: Collection[torch.device]) -> Steps:
        self._status.refuse_if_ended()
        self.groups.devices, self._status.through_host = devices, False
        try:
            for members in dims:
                self.groups.connect(members)
        except BaseException as error:
            self.groups.drop(_reason(error))
            raise
        yield from ()
        return Outcome(None, {}, [])

    def run(
        self, pipeline: Pipeline | Control, tree: Any, state: State | None, options: Options, caller: Caller
    ) -> Any:
        """Run a blocking pipeline call on the current thread, after all earlier calls have finished."""
        is_shared = not is_local_step(pipeline, state)
        self.entered += is_shared
        try:
            return self.queue.run(self._perform(pipeline, tree, state, options, caller, is_shared=is_shared))
        finally:
            self.ended += is_shared

    def _count_end(self, _: object) -> None:
        self.ended += 1

    def start(
        self,
        pipeline: Pipeline | Control,
        tree: Any,
        state: State | None,
        options: Options,
        caller: Caller,
        arrivals: Arrivals | None = None,
        *,
        background: bool = False,
    ) -> StreamFuture:
        """Start an asynchronous call after all earlier calls.

        A `background` call must never block, so it sends through host memory.
        """
        self._status.refuse_if_ended()
        devices = _find_devices(tree, arrivals)
        backends = {members.backend(device) for members in self.dims.values() for device in devices}
        inline = bool(backends - {"gloo"}) and not background
        runner = self._open_background() if background else self
        is_shared = not is_local_step(pipeline, state)
        steps = runner._perform(
            pipeline,
            tree,
            state,
            options,
            caller,
            arrivals,
            is_shared=is_shared,
            inline=inline,
            through_host=background,
        )
        if runner is not self and self.endpoint.last_failed:  # the program's next call reports that, whichever it is
            self.endpoint.last_failed = False
            steps = _run_after_failure(steps, runner.endpoint)
        if _MPS in devices:  # it is not thread-safe
            if background:
                raise PipelineError(
                    "a delayed round runs on a second thread, which MPS does not allow; pass offload=True, or delay=0"
                )
            steps, inline = steps if arrivals is None else _run_after_backward(steps, arrivals), True
        if inline:
            self.watchdog.start()
        future = StreamFuture(runner._streams.select(devices))
        if is_shared and not background:
            self.entered += 1
            future.add_done_callback(self._count_end)
        runner.queue.submit(Job(steps, future, inline, tree, state, arrivals))
        return future

    def run_prefetched(
        self, pipeline: Pipeline, tree: Any, state: State | None, options: Options, caller: Caller
    ) -> Outcome:
        """Run a pipeline that communicates only in the background, such as one with delayed DiLoCo rounds.

        The call runs at once, instead of being queued behind the calls in flight.
        """
        self._status.refuse_if_ended()
        check_no_open_pass(self.queue.passes)
        submit = partial(
            self.start,
            options=dataclasses.replace(options, donate=False),  # what is sent is state
            caller=caller._replace(dense_bytes=0),
            background=True,
        )
        prefetcher = Prefetched(submit, self.begun, caller.meter)
        endpoint = dataclasses.replace(self.endpoint, prefetcher=prefetcher)
        with torch.no_grad():
            try:
                next(drive(CallSteps(pipeline, state, endpoint, options, caller).run(tree), self.groups.post))
            except StopIteration as end:
                result: Outcome = end.value
                return result
            except BaseException:
                prefetcher.restore_consumed()
                raise
        raise AssertionError(f"{pipeline!r} communicated outside of its delayed background call (internal error)")

    # Waits between calls.

    @property
    def widest_dim(self) -> Members:
        """The dim with the most ranks."""
        return max(self.dims.values(), key=lambda members: members.size)

    def check_timeout(self, seconds: float) -> None:
        """Drop the private groups and raise PeerLostError if a wait of `seconds` exceeds the group's timeout."""
        members = self.widest_dim
        if seconds > members.timeout.total_seconds():
            text = f"{self.endpoint.name} has waited {seconds:.0f} s for the other ranks, which exceeds the timeout"
            error = PeerLostError(text + self.stalls.explain_failure(members), gone=True)
            self.groups.drop(_reason(error))
            raise error

    # One call.

    def _perform(
        self,
        pipeline: Pipeline | Control,
        tree: Any,
        state: State | None,
        options: Options,
        caller: Caller,
        arrivals: Arrivals | None = None,
        *,
        is_shared: bool,
        inline: bool = False,
        through_host: bool = False,
    ) -> Steps:
        """Run one pipeline call. If it fails unnoticed by the peers, notify them and close the connections.

        Closing the connections wakes every peer that waits for this rank. This is unnecessary for an error that all
        ranks raise. The call is retried only if a peer closed the connections because of a failure in an earlier call,
        which this rank had already finished.

        Only a call that `is_shared` with the peers gets a number, because the ranks may skip or repeat local steps.
        With `inline`, the calling thread runs the call, and not the communication thread. With `through_host`, device
        tensors are copied to the CPU, and sent from there.
        """
        groups, status = self.groups, self._status
        if self.dims:  # a call without a process group cannot outlive one
            status.refuse_if_ended()
        status.number += is_shared
        status.meter, status.through_host = caller.meter, through_host
        status.is_vote = caller.role == "vote"
        status.caller = pipeline.caller if isinstance(pipeline, Control) else caller.name or "direct call"
        self.endpoint.streamed = frozenset() if through_host else groups.streamed
        if groups.streamed and not groups.private:  # the groups connect in this call, and need its devices for that
            groups.devices = _find_devices(tree, arrivals)
        while True:
            try:
                self._begin_attempt(caller)
                order = _choose_order(pipeline, self.endpoint, arrivals, inline=inline)
                program: Coroutine[Any, Any, Any]
                if isinstance(pipeline, Control):
                    program = run_control(pipeline, self.endpoint, options, caller)
                else:
                    program = CallSteps(pipeline, state, self.endpoint, options, caller, arrivals).run(tree)
                # The program yields requests, and `groups.post` starts each on its transport.
                result: Outcome = yield from groups.driver.run(program, groups.post, order, arrivals, inline=inline)
                has_launched = yield from self._confirm_success(options, order)
                break
            except EarlierFailureError:
                groups.drop("an earlier call failed")  # all ranks know by now, so this call runs on new groups
            except BaseException as error:
                self._notify_peers(error)
                raise
        if has_launched and isinstance(pipeline, Pipeline):  # these warn of slow settings on a device
            groups.flat_traffic.end_call(pipeline)
            groups.host_cost.end_call(pipeline.period, groups.flat_traffic.warned)
        log_first_run(caller, groups, tree)
        return result

    def _begin_attempt(self, caller: Caller) -> None:
        """Clear what the previous call or attempt has recorded, and connect the twins of `caller`."""
        self.endpoint.unanimous, self.groups.eager = None, {}
        for group in self.groups.private.values():
            group.begin_call()
        self.endpoint.twins = None if caller.twins is None else self.groups.connect_twins(caller.twins)

    def _confirm_success(self, options: Options, order: Order) -> Generator[Any, Any, bool]:
        """Confirm that the peers have finished the call too, and return whether it has launched work on a stream.

        Streams and sockets let a rank finish before its peers have, so it would miss their failure.
        """
        groups = self.groups
        launched = [group for group in groups.private.values() if group.launched]
        if launched:
            yield from groups.driver.run(groups.confirm_launches(launched, options), groups.post, order, None)
        if groups.eager:  # sends that completed when the operating system had accepted their bytes
            groups.confirm_delivery()
        if self.endpoint.allocators:  # let the peers reuse their packets in shared memory
            for group in list(groups.private.values()):
                group.return_loans()
        return bool(launched)

    def _notify_peers(self, error: BaseException) -> None:
        """Close the connections on which a peer may be waiting for this rank, which has failed with `error`."""
        if error is not self.endpoint.unanimous:  # otherwise all ranks raise it, and none waits
            # A peer may have finished this call, so the next check compares that. Without a connection, none can have.
            self.endpoint.last_failed = bool(self.groups.private)
            self.groups.drop(_reason(error))
        self.groups.drop_twins(_reason(error))  # they call on other groups, and so do not raise it

    def finish_calls(self) -> None:
        """Wait a few seconds for the calls on the communication thread to finish. Call `end` afterwards."""
        if not self.queue.passes:
            self.queue.worker.stop(_LAST_SECONDS)
        if self._background is not None:
            self._background.finish_calls()

    def end(self, why: str, closing_since: float | None = None) -> None:
        """Close the private groups, abort the calls in flight, and wait for the worker threads to stop.

        The timeout for queued GPU transfers counts from the `monotonic` time `closing_since`, by default from now.
        """
        closing_since = closing_since or monotonic()
        if self._background is not None:
            self._background.end(why, closing_since)
        self._status.end_reason = why
        self.watchdog.stopped.set()
        if self.queue.runner is None and not self.queue.passes:
            for group in list(self.groups.private.values()):
                group.flush(closing_since)
            self.groups.close()
        else:
            self.groups.drop(f"{why} while this call was in progress; first call wait() on the result of every start()")
        for arrivals in list(self.queue.passes):
            arrivals.abort(PipelineError(why))
        self.queue.worker.stop(_LAST_SECONDS)
        self.groups.driver.stop(_LAST_SECONDS)
        self.watchdog.stop(_LAST_SECONDS)
        self.endpoint.find_nodes = None  # this cycle would keep the user's group until the next garbage collection


def _choose_order(
    pipeline: Pipeline | Control, endpoint: Endpoint, arrivals: Arrivals | None, *, inline: bool
) -> Order:
    if inline:  # the calling thread launches it, so a wait for backward would hold back the transfers that are ready
        return Order.TRANSFERS_FIRST
    if arrivals is None or isinstance(pipeline, Control):  # nothing waits for backward
        return Order.OLDEST_FIRST
    return choose_order(pipeline, endpoint)


def _run_after_backward(steps: Steps, arrivals: Arrivals) -> Steps:
    """Hold back the call `steps` until backward can deliver no more gradients."""
    while arrivals.open and not arrivals.broke_off:
        yield
    return (yield from steps)


def _run_after_failure(steps: Steps, endpoint: Endpoint) -> Steps:
    """Let the consistency check of the call `steps` tell the peers that this rank's previous call has failed."""
    endpoint.last_failed = True
    return (yield from steps)


def _find_devices(tree: Any, arrivals: Arrivals | None) -> set[torch.device]:
    return {leaf.device for leaf in (find_leaves(tree) if arrivals is None else arrivals.like.values())}


def _reason(error: BaseException) -> str:
    return str(error) if isinstance(error, PeerLostError) else f"{type(error).__name__}: {error}"
