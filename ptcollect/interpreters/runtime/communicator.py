"""Performs the calls on one of the user's groups, over a private group for each of its dims."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Collection, Coroutine, Generator
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from typing import Any, Protocol, cast
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from ptcollect.errors import PeerLostError, PipelineError
from ptcollect.foundation.options import Options, TwinGroup
from ptcollect.foundation.profiling import span
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.value import fingerprint
from ptcollect.interpreters.runtime.call_queue import CallQueue, Job, Steps
from ptcollect.interpreters.runtime.nodes import agree_on_nodes
from ptcollect.interpreters.runtime.notes import Note
from ptcollect.interpreters.runtime.prefetch import Begun, Prefetched
from ptcollect.interpreters.runtime.private_group import PrivateGroup
from ptcollect.interpreters.runtime.process_groups import Invited, Members, join_twins
from ptcollect.interpreters.runtime.stalls import Connecting, StallWatcher
from ptcollect.interpreters.runtime.streams import SideStreams, StreamFuture, find_leaves
from ptcollect.interpreters.runtime.threads import Worker
from ptcollect.interpreters.runtime.transfers import FromBackward, Transfer
from ptcollect.interpreters.step.agreement import Endpoint
from ptcollect.interpreters.step.arrivals import Arrivals, refuse_to_wait
from ptcollect.interpreters.step.call import call
from ptcollect.interpreters.step.control import Control, run_control
from ptcollect.interpreters.step.host_cost import HostCostWarning
from ptcollect.interpreters.step.metrics import Meter
from ptcollect.interpreters.step.schedule import Order, Task, drive
from ptcollect.interpreters.step.traffic import count
from ptcollect.stages.comm.context import Axis, Context
from ptcollect.stages.comm.control import any_rank, for_control
from ptcollect.stages.comm.nodes import Nodes
from ptcollect.stages.comm.requests import Arrival, Exchange, Request
from ptcollect.stages.comm.twins import Twins
from ptcollect.stages.pipeline import Pipeline


class Watcher(Protocol):
    """Something that a communicator keeps until its end, and calls from another thread about once a second."""

    def look(self) -> None: ...


class Communicator:
    """Performs the calls on one group, in order."""

    def __init__(self, dims: list[Members]) -> None:
        self.dims = {members.axis: members for members in dims}
        axes: dict[str | None, Axis] = {axis: Axis(members.rank, members.size) for axis, members in self.dims.items()}
        ranks = {axis: members.global_ranks for axis, members in self.dims.items()}
        self.endpoint = Endpoint(axes or {None: Axis(0, 1)}, _place_name(dims), ranks, find_nodes=self._find_nodes)
        self._twins: dict[str | None, Members] = {}  # by the axis that stands for them in requests
        self._host_cost = HostCostWarning()
        self.private: dict[str | None, PrivateGroup] = {}
        self._devices: Collection[torch.device] = ()  # of the tensors for which the private groups are connected
        self.calls = 0
        self.entered = self.ended = 0  # the calls that the program has begun and ended, without those in the background
        self.names = [f"calls {fingerprint(str((list(self.dims), each.identity))).hex()}" for each in dims]
        """One for each dim, which the ranks along that dim have in common."""
        self.watchers: list[Watcher] = []
        self._has_connected = False
        self.works: set[Transfer] = set()
        self.compared: WeakValueDictionary[int, Tensor] = WeakValueDictionary()  # by id, as tensors are hard to compare
        self.begun: list[Begun] = []  # calls whose results are needed later
        self.queue = CallQueue()
        self._streams = SideStreams()
        self._streamed = frozenset(
            (members.axis, kind)
            for members in dims
            for kind in members.backends
            if members.backend(torch.device(kind)) != "gloo"
        )
        self._meter: Meter | None = None  # of the call under way
        self._voting = False  # a vote shares the fate of the call before it
        self._through_host = False  # whether that call stays off stream-ordered backends
        self._eager: dict[str | None, PrivateGroup] = {}  # the groups with an eager transport that it has used
        self._waiter = Worker("ptcollect wait")
        self._waiting: tuple[Transfer, Future[None]] | None = None
        self._watcher = Worker("ptcollect watch")
        self._is_watched = False
        self.stalls = StallWatcher(self.endpoint.name, dims)
        self._stopped = threading.Event()
        self._ended = ""  # why no more calls are taken

    def connect(self, devices: Collection[torch.device]) -> None:
        """Connect for tensors on `devices`, if nothing has yet. After a failure, only some ranks may need to again."""
        if not (self.calls or self._has_connected or self.queue.passes):
            self._has_connected = True
            self.queue.run(self._connect_dims([each for each in self.dims.values() if each.size > 1], devices))

    def _connect_dims(self, dims: list[Members], devices: Collection[torch.device]) -> Steps:
        self._refuse_if_ended()
        self._devices, self._through_host = devices, False
        try:
            for members in dims:
                self._group(members)
        except BaseException as error:
            self._drop(_reason(error))
            raise
        yield from ()
        return None, {}

    def run(self, pipeline: Pipeline | Control, tree: Any, state: State | None, options: Options) -> Any:
        """Perform a call on this thread, after all earlier ones."""
        self.entered += 1
        try:
            return self.queue.run(self._perform(pipeline, tree, state, options))
        finally:
            self.ended += 1

    def _count_end(self, _: object) -> None:
        self.ended += 1

    def start(
        self,
        pipeline: Pipeline | Control,
        tree: Any,
        state: State | None,
        options: Options,
        arrivals: Arrivals | None = None,
        *,
        background: bool = False,
    ) -> StreamFuture:
        """Start a call after all earlier ones. One in the `background` never blocks, so it goes through host memory."""
        self._refuse_if_ended()
        devices = _find_devices(tree, arrivals)
        backends = {members.backend(device) for members in self.dims.values() for device in devices}
        inline = bool(backends - {"gloo"}) and not background
        if inline:
            self._start_watcher()
        steps = self._perform(pipeline, tree, state, options, arrivals, inline=inline, through_host=background)
        future = StreamFuture(self._streams.select(devices))
        if not background:
            self.entered += 1
            future.add_done_callback(self._count_end)
        self.queue.submit(Job(steps, future, inline, tree, state, arrivals))
        return future

    def run_beside(self, pipeline: Pipeline, tree: Any, state: State | None, options: Options) -> tuple[Any, State]:
        """Perform a call that prefetches all it needs, whatever else is under way."""
        self._refuse_if_ended()
        refuse_to_wait(self.queue.passes)
        inside = dataclasses.replace(options, donate=False)  # what is sent is state
        prefetcher = Prefetched(partial(self.start, options=inside, background=True), self.begun, options.meter)
        endpoint = dataclasses.replace(self.endpoint, prefetcher=prefetcher)
        with torch.no_grad():
            try:
                next(drive(call(pipeline, tree, state, endpoint, options), self._post))
            except StopIteration as end:
                result: tuple[Any, State] = end.value
                return result
        raise AssertionError(f"{pipeline!r} sends something beside what it prefetches")

    # Waits between calls.

    @property
    def widest_dim(self) -> Members:
        """The dim with the most ranks."""
        return max(self.dims.values(), key=lambda members: members.size)

    def add_watcher(self, watcher: Watcher) -> None:
        """Keep `watcher`, and start calling it."""
        self.watchers = [*self.watchers, watcher]
        self._start_watcher()

    def remove_watcher(self, watcher: Watcher) -> None:
        """Undo `add_watcher`."""
        self.watchers = [each for each in self.watchers if each is not watcher]

    def has_lost_peer(self) -> bool:
        """Return whether a peer has closed its connections, so that the next call would fail."""
        if self._ended or any(group.host.has_lost_peer() for group in list(self.private.values())):
            return True
        unconnected = [members for axis, members in self.dims.items() if axis not in self.private]
        return any(members.find_lost_neighbor() is not None for members in unconnected)

    def check_timeout(self, seconds: float) -> None:
        """Fail as a call does, if a wait of `seconds` for the other ranks exceeds the group's timeout."""
        members = self.widest_dim
        if seconds > members.timeout.total_seconds():
            text = f"{self.endpoint.name} has waited {seconds:.0f} s for the other ranks, which exceeds the timeout"
            error = PeerLostError(text + self.stalls.explain_failure(members), gone=True)
            self._drop(_reason(error))
            raise error

    # One call.

    def _perform(
        self,
        pipeline: Pipeline | Control,
        tree: Any,
        state: State | None,
        options: Options,
        arrivals: Arrivals | None = None,
        *,
        inline: bool = False,
        through_host: bool = False,
    ) -> Steps:
        """Run the call's program; on a failure that peers cannot know of, tell them and drop the private groups.

        Dropping closes the connections, which wakes every peer that waits for this rank. An error that all ranks raise
        alike needs none of that. The loop repeats only if the connections were dropped for a failure in an earlier
        call, which this rank had already left.
        """
        if self.dims:
            self._refuse_if_ended()
        self.calls += 1
        self._meter, self._through_host = options.meter, through_host
        self._voting = options.role == "vote"
        self.endpoint.streamed = frozenset() if through_host else self._streamed
        if self._streamed and not self.private:
            self._devices = _find_devices(tree, arrivals)
        while True:
            self.endpoint.unanimous, self._eager = None, {}
            try:
                for group in self.private.values():
                    group.begin_call()
                self.endpoint.twins = None if options.twins is None else self._connect_twins(options.twins)
                order = Order.TRANSFERS_FIRST if inline else Order.OLDEST_FIRST
                program: Coroutine[Any, Any, Any]
                if isinstance(pipeline, Control):
                    program = run_control(pipeline, self.endpoint, options)
                else:
                    if arrivals is not None and not inline and self._keeps_peers(pipeline):
                        order = Order.BY_TAG
                    program = call(pipeline, tree, state, self.endpoint, options, arrivals)
                result: tuple[Any, State] = yield from self._drive(program, order, arrivals)
                # Streams and sockets let a rank finish before its peers have, so success must be confirmed.
                launched = [group for group in self.private.values() if group.launched]
                if launched:
                    yield from self._drive(self._confirm_launches(launched, options), order, None)
                if self._eager:
                    self._confirm_delivery()
                if self.endpoint.allocators:  # packets in shared memory
                    for group in list(self.private.values()):
                        group.return_loans()
                break
            except _EarlierFailureError:
                self._drop("an earlier call failed")  # known by now to all; this call can still be made, on a new group
            except BaseException as error:
                if error is not self.endpoint.unanimous:
                    self.endpoint.last_failed = bool(self.private)  # without any connection nothing can have begun
                    self._drop(_reason(error))
                self._drop_twins(_reason(error))
                raise
        if launched and isinstance(pipeline, Pipeline):
            self._host_cost.end_call(pipeline.period)
        return result

    def _keeps_peers(self, pipeline: Pipeline) -> bool:
        """Whether `drive` may go by tag: tasks only send messages with tags of their own, always to the same peers.

        A native collective is matched by order; where forks are inside forks, their tags depend on which began first.
        """
        stages = list(pipeline.all_stages())
        if len(self.dims) != 1 or not all(stage.same_peers for stage in stages):
            return False
        (members,) = self.dims.values()
        follows_nodes = members.size > 2 and any(stage.same_peers == "on_one_node" for stage in stages)
        return not (follows_nodes and self._find_nodes(members.axis).has_two_levels)

    async def _confirm_launches(self, groups: list[PrivateGroup], options: Options) -> None:
        """Check through the host that every peer has launched its part, without waiting for the device.

        NCCL does not report a failed peer, and kernels that are aborted leave garbage behind.
        """
        if options.check == "every_step":
            places = {group.members.axis: Axis(group.members.rank, group.members.size) for group in groups}
            in_order = [axis for axis in (*self.dims, *self._twins) if axis in places]
            await any_rank(False, Context(places).along(in_order))
        for group in groups:
            group.end_call()

    def _confirm_delivery(self) -> None:
        started = [(group, each) for group in self._eager.values() for each in group.host.confirm_delivery()]
        for group, operation in started:
            try:
                operation.wait()
            except RuntimeError as error:
                note, peer = group.notes.expect(0), group.members.named(operation.peer or 0)
                cause = str(error) if note is None else f"{note.who} failed: {note.why}"
                raise PeerLostError(f"{peer} did not complete the call: {cause}", gone=note is None) from None

    def _drive(
        self, program: Coroutine[Any, Any, Any], order: Order, arrivals: Arrivals | None
    ) -> Generator[None, None, Any]:
        """Wait for each request of `program`. An inline call runs on backward's thread, so it yields to that."""
        steps: Any = drive(program, self._post, order)
        waited: bool | None = None
        try:
            while True:
                posted = steps.send(waited)
                if arrivals is not None and order is Order.TRANSFERS_FIRST and isinstance(posted, FromBackward):
                    while not (arrivals.there(posted.request.paths) or arrivals.broke_off):
                        yield
                if arrivals is not None and order is Order.BY_TAG and arrivals.open and isinstance(posted, Transfer):
                    waited = self._wait_beside(posted, arrivals)
                else:
                    waited = self._wait(posted)
                del posted  # it holds what was sent
        except StopIteration as end:
            return end.value
        finally:
            steps.close()

    def _wait(self, posted: Transfer | FromBackward) -> bool:
        self.stalls.waits += 1
        self.stalls.awaited = posted
        try:
            if self._waiting is not None and self._waiting[0] is posted:
                self._waiting[1].result()
                self._waiting = None
            else:
                with span("{}", posted):
                    posted.wait()
        finally:
            self.stalls.awaited = None
        if isinstance(posted, Transfer):
            self.works.discard(posted)
        return True

    def _wait_beside(self, posted: Transfer, arrivals: Arrivals) -> bool:
        """Wait for a peer on another thread, so as to post what backward delivers meanwhile."""
        if self._waiting is None or self._waiting[0] is not posted:
            if posted.is_done():
                return self._wait(posted)
            job = self._waiter.submit(posted.wait)
            job.add_done_callback(arrivals.wake)
            self._waiting = (posted, job)
        return arrivals.wait_beside(self._waiting[1]) and self._wait(posted)

    def _start_watcher(self) -> None:
        if not self._is_watched:
            self._is_watched = True
            self._watcher.submit(self._watch)

    def _watch(self) -> None:
        while not self._stopped.wait(_WATCH_SECONDS):
            self._inspect_call()

    def _inspect_call(self) -> None:
        """Notice what a blocked call cannot: a peer's failure, its own broken backward pass, and a long wait."""
        for group in list(self.private.values()):
            group.abort_if_peer_failed()
        for arrivals in list(self.queue.passes):
            arrivals.abort_if_broken()
        for watcher in self.watchers:
            watcher.look()
        if any(arrivals.open for arrivals in list(self.queue.passes)):
            self.stalls.look(self.calls, "backward")
        else:
            self.stalls.look(self.calls, "between calls" if self.queue.runner is None else "communicating")

    def _post(self, request: Request[Any], task: Task, *, counts: bool = True) -> Transfer | FromBackward:
        self._refuse_if_ended()
        if isinstance(request, Arrival):
            return FromBackward(request, max((members.timeout for members in self.dims.values()), default=_FOREVER))
        axis = request.about.axis
        members = self.dims.get(axis) or self._twins.get(axis) or next(iter(self.dims.values()))
        if counts and axis not in self._twins:  # like DDP's, the traffic of twins stays within a node
            count(request, members.rank, members.size)
            if self._meter is not None:
                self._meter.traffic.count(request, members.rank, members.size)
        group = self._group(members)
        if group.host.is_eager:
            self._eager[group.members.axis] = group
        posted = Transfer(request, task, group, self.lost, self._meter, through_host=self._through_host)
        if posted.in_stream:
            self._start_watcher()
            self._host_cost.count(request)
        self.works.add(posted)
        posted.post()
        return posted

    def _group(self, members: Members) -> PrivateGroup:
        if members.axis not in self.private:
            # A mesh and its slices are communicators of their own, though they share groups.
            owner = "+".join(axis or "" for axis in self.dims)
            if self.stalls.can_explain:
                self._start_watcher()
            self.stalls.waits += 1
            self.stalls.awaited = Connecting(members)
            try:
                group = PrivateGroup(members, owner, self._stopped.is_set)
                group.connect(partial(self.stalls.use_store, members), is_for_control=self._is_for_control(members))
            finally:
                self.stalls.awaited = None
            self.private[members.axis] = group
            self.endpoint.round_trips[members.axis] = group.host.round_trip
            if [*self.dims] == [members.axis]:  # also without a consistency check
                self.endpoint.round_trip = group.host.round_trip
            if group.host.allocate_packet is not None:
                self.endpoint.allocators[members.axis] = group.host.allocate_packet
            if members.axis in self.dims and not isinstance(members, Invited):
                self._agree_on_nodes(group)
        return self.private[members.axis]

    def _is_for_control(self, members: Members) -> bool:
        """Return whether no tensors are expected to pass through the host."""
        if not self._devices:
            return bool(self._streamed) and "cpu" not in members.backends
        return not self._through_host and all(members.backend(device) != "gloo" for device in self._devices)

    def _agree_on_nodes(self, group: PrivateGroup) -> None:
        """Learn the nodes as a part of connecting, so that it depends on no pipeline and counts as no traffic."""
        members = group.members
        comm = for_control(Context(self.endpoint.axes), members.axis, "agreement")

        async def learn() -> None:
            group.nodes = await agree_on_nodes(comm, members.global_ranks)

        for posted in drive(learn(), partial(self._post, counts=False)):
            self._wait(cast("Transfer", posted))

    def _find_nodes(self, axis: str | None) -> Nodes:
        return self._group(self.dims[axis]).nodes

    def _connect_twins(self, twins: TwinGroup) -> Twins:
        """Connect before anything can fail, so that a failure reaches them at once."""
        members = next((each for each in self._twins.values() if each.group is twins.group), None)
        if members is None:
            members = join_twins(twins.group)
            self._twins[members.axis] = members
        self._group(members)
        return Twins(str(members.axis), members.rank, members.size, twins.paths)

    def _drop_twins(self, why: str) -> None:
        """Tell the twins of an error that is unanimous only in this rank's group."""
        twins = self.endpoint.twins
        if twins is not None and (group := self.private.pop(twins.axis, None)) is not None:
            group.notes.leave(Note(self.calls, self.endpoint.name, why))
            group.drop()

    def lost(self, text: str, note: Note | None, request: Request[Any]) -> Exception:
        """The error for a transfer that failed: what a peer left word of, or else what the network said."""
        if note is None:
            reason = self.stalls.explain_failure(self.dims.get(request.about.axis) or next(iter(self.dims.values())))
            return PeerLostError(
                f"{text}; that rank may have exited, been killed, or been silent for longer than the timeout{reason}",
                gone=True,
            )
        if note.call < self.calls and isinstance(request, Exchange) and request.control and not self._voting:
            return _EarlierFailureError()
        return PeerLostError(f"{note.who} failed: {note.why} ({text})")

    def _drop(self, why: str) -> None:
        for private in list(self.private.values()):
            private.notes.leave(Note(self.calls, self.endpoint.name, why))
        self.endpoint.checked.clear()  # what others have compared in this call is not known
        self.endpoint.launch_orders.clear()
        self.close()

    def close(self) -> None:
        """Drop the private groups; the next call makes new ones."""
        for posted in list(self.works):  # copies: the communication thread may be at work on a group that is gone
            posted.forget()  # a Work keeps its group alive, and tracebacks keep frames with Works alive
        self.works.clear()
        for private in list(self.private.values()):
            private.drop()
        self.private.clear()
        self.endpoint.allocators.clear()
        self.endpoint.round_trip = 0.0

    def finish_calls(self) -> None:
        """Give the calls on the communication thread a few seconds to end; `end` must follow."""
        if not self.queue.passes:
            self.queue.worker.stop(_LAST_SECONDS)

    def end(self, why: str) -> None:
        """Close the private groups, break off what is under way, and wait for the threads that were at it."""
        self._ended = why
        self._stopped.set()
        if self.queue.runner is None and not self.queue.passes:
            for group in list(self.private.values()):
                group.flush()
            self.close()
        else:
            self._drop(f"{why} while this call was under way; wait for every call that was started")
        for arrivals in list(self.queue.passes):
            arrivals.abort(PipelineError(why))
        self.queue.worker.stop(_LAST_SECONDS)
        self._waiter.stop(_LAST_SECONDS)
        self._watcher.stop(_LAST_SECONDS)
        # These cycles would keep the user's group until the next garbage collection.
        self.endpoint.find_nodes = self._waiting = None
        self.watchers = []

    def _refuse_if_ended(self) -> None:
        if self._ended:
            raise PipelineError(f"no more calls on this group: {self._ended}")


_LAST_SECONDS = 5.0
_WATCH_SECONDS = 1.0


class _EarlierFailureError(Exception):
    """The private group was dropped by a peer whose previous call failed while this rank's had already ended."""


def _find_devices(tree: Any, arrivals: Arrivals | None) -> set[torch.device]:
    return {leaf.device for leaf in (find_leaves(tree) if arrivals is None else arrivals.like.values())}


def _place_name(dims: list[Members]) -> str:
    if len(dims) == 1:
        return dims[0].named(dims[0].rank)
    if not dims:
        return "this rank"
    coordinate = ", ".join(f"{members.axis}={members.rank}" for members in dims)
    return f"rank ({coordinate}; global rank {dims[0].global_ranks[dims[0].rank]})"


def _reason(error: BaseException) -> str:
    return str(error) if isinstance(error, PeerLostError) else f"{type(error).__name__}: {error}"


_FOREVER = timedelta(days=1)
