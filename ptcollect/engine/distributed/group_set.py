"""`GroupSet`: connects ptcollect's internal process groups, starts transfers on them, and closes them on failure."""

from __future__ import annotations

from collections.abc import Collection
from datetime import timedelta
from functools import partial
from typing import Any, cast

import torch

from ptcollect.engine.call.caller import TwinGroup
from ptcollect.engine.call.endpoint import Endpoint
from ptcollect.engine.call.flat_traffic import FlatTrafficWarning
from ptcollect.engine.call.host_cost import HostCostWarning
from ptcollect.engine.call.metrics import count
from ptcollect.engine.call.node_traffic import record_request
from ptcollect.engine.call.scheduler import Task, drive
from ptcollect.engine.distributed.call_queue import CallQueue, CallStatus
from ptcollect.engine.distributed.checked_transfers import CheckedTransfer
from ptcollect.engine.distributed.driver import Driver, Watchdog
from ptcollect.engine.distributed.joint_axes import MeshGrid
from ptcollect.engine.distributed.nodes import agree_on_nodes
from ptcollect.engine.distributed.notes import Note
from ptcollect.engine.distributed.private_group import PrivateGroup
from ptcollect.engine.distributed.process_groups import Invited, Members, join_twins
from ptcollect.engine.distributed.stalls import Connecting, StallWatcher
from ptcollect.engine.distributed.transfers import FromBackward, Transfer
from ptcollect.errors import PeerLostError
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.events import is_capturing
from ptcollect.foundation.options import Options
from ptcollect.stages.comm.context import Axis, Context
from ptcollect.stages.comm.control import any_rank, make_control_comm
from ptcollect.stages.comm.nodes import Nodes
from ptcollect.stages.comm.requests import Arrival, Exchange, Request
from ptcollect.stages.comm.twins import Twins

_FOREVER = timedelta(days=1)

_USER_CALLS = {
    "direct call": "the pipeline call",
    "compiled call": "the pipeline call",
    "traced call": "the pipeline call",
    "DDP hook": "backward()",
    "gradient hooks": "backward()",
    "FSDP2 between replicas": "backward()",
    "FSDP2 between shards": "backward()",
    "optimizer step": "optimizer.step()",
    "the initial broadcast": "the initial broadcast of the weights",
    "read_grid()": "sync_fsdp",
    "exchange_reports()": "rounds",
}
"""The user's call within which each adapter runs its pipeline."""
_MISSING_CALL = (
    "Every rank must make this call. Unless a rank has crashed, the usual causes are unequal numbers of batches, "
    "and a call under `if rank == 0`. "
)
_LONE_CAPTURE = "This rank is capturing a CUDA graph. All ranks must capture together, while none of them replays. "


class GroupSet:
    """The internal process groups over which a communicator sends. Each is connected at first use.

    There is one for each dim of the user's group or mesh, one for each joint axis that a stage names, and one for each
    intra-node DDP group (the "twins"). Only a mesh with several dims has a `grid`.
    """

    def __init__(
        self, dims: list[Members], status: CallStatus, queue: CallQueue, lane: str = "", grid: MeshGrid | None = None
    ) -> None:
        self.dims = {members.axis: members for members in dims}
        axes: dict[AxisName, Axis] = {axis: Axis(members.rank, members.size) for axis, members in self.dims.items()}
        ranks = {axis: members.global_ranks for axis, members in self.dims.items()}
        self.endpoint = Endpoint(axes or {None: Axis(0, 1)}, _name_rank(dims), ranks, find_nodes=self.find_nodes)
        self.endpoint.mesh_number = 0 if grid is None else grid.number
        self.private: dict[AxisName, PrivateGroup] = {}
        self.devices: Collection[torch.device] = ()  # of the tensors for which the groups are connected
        self.eager: dict[AxisName, PrivateGroup] = {}  # the groups with an eager transport that the call has used
        self.streamed = frozenset(
            (members.axis, kind)
            for members in dims
            for kind in members.backends
            if members.backend(torch.device(kind)) != "gloo"
        )
        self.stalls = StallWatcher(self.endpoint.name, dims)
        self.driver = Driver(self.stalls)
        self.watchdog = Watchdog(status, queue, self.private, self.stalls)
        self.host_cost = HostCostWarning()
        self.flat_traffic = FlatTrafficWarning()
        self.logged: set[tuple[str, str]] = set()  # see `log_first_run`
        self._status, self._lane = status, lane
        self._calls_before: dict[AxisName, int] = {}  # by axis, the calls that had ended when its group connected
        self._twins: dict[AxisName, Members] = {}  # by the axis that stands for them in requests
        self._grid = grid
        self._joints: dict[AxisName, Members] = {}

    def post(self, request: Request[Any], task: Task, *, counts: bool = True) -> Transfer | FromBackward:
        """Start `request` on the group of its axis. If `counts` is False, omit it from the traffic statistics."""
        self._status.refuse_if_ended()
        if isinstance(request, Arrival):
            return FromBackward(request, max((members.timeout for members in self.dims.values()), default=_FOREVER))
        axis = request.about.axis
        members = self._find_members(axis)
        group = self.private.get(members.axis) or self.connect(members)
        if group.host.is_eager:
            self.eager[group.members.axis] = group
        kind = CheckedTransfer if request.about.layout else Transfer
        posted = kind(
            request, task, group, self._explain_loss, self._status.meter, through_host=self._status.through_host
        )
        if counts and axis not in self._twins:  # like DDP's, the traffic of twins stays within a node
            count(request, members.rank, members.size)
            if not request.control:
                record_request(request, self.endpoint, members.axis, self._status.meter, in_stream=posted.in_stream)
        if posted.in_stream:
            self.watchdog.start()
            self.host_cost.count(request)
            self.flat_traffic.count(request, members.rank, group.nodes)
        self.driver.in_flight.add(posted)
        posted.post()
        return posted

    def _find_members(self, axis: AxisName) -> Members:
        if self._grid is not None and isinstance(axis, tuple):
            if axis not in self._joints:
                self._joints[axis] = self._grid.join_dims(axis)
            return self._joints[axis]
        return self.dims.get(axis) or self._twins.get(axis) or next(iter(self.dims.values()))

    async def confirm_launches(self, groups: list[PrivateGroup], options: Options) -> None:
        """Check with a CPU message that every peer has launched its GPU collectives, without waiting for the GPU.

        NCCL does not report a failed peer, and kernels that are aborted leave garbage behind.
        """
        if options.check == "every_step":
            places = {group.members.axis: Axis(group.members.rank, group.members.size) for group in groups}
            in_order = [axis for axis in (*self.dims, *sorted(self._joints, key=str), *self._twins) if axis in places]
            await any_rank(False, Context(places).along(in_order))
        for group in groups:
            group.end_call()

    def confirm_delivery(self) -> None:
        """Wait for the peers to acknowledge this call's messages, on transports whose sends finish before delivery."""
        started = [(group, each) for group in self.eager.values() for each in group.host.confirm_delivery()]
        for group, operation in started:
            try:
                operation.wait()
            except RuntimeError as error:
                note, peer = group.notes.expect(0), group.members.named(operation.peer or 0)
                cause = str(error) if note is None else f"{note.who} failed: {note.why}"
                raise PeerLostError(f"{peer} did not complete the call: {cause}", gone=note is None) from None

    # Connecting.

    def connect(self, members: Members) -> PrivateGroup:
        """Return the private group of `members`, after connecting it if there is none."""
        if members.axis not in self.private:
            # A mesh and its slices are communicators of their own, though they share groups.
            owner = self._lane + "+".join(str(axis or "") for axis in self.dims)
            if self.stalls.can_explain:
                self.watchdog.start()
            self.stalls.waits += 1
            self.stalls.awaited = Connecting(members)
            try:
                group = PrivateGroup(members, owner, self.watchdog.stopped.is_set)
                group.connect(partial(self.stalls.use_store, members), is_for_control=self._is_for_control(members))
            finally:
                self.stalls.awaited = None
            self.private[members.axis] = group
            self._calls_before[members.axis] = self._status.number - 1
            self.endpoint.round_trips[members.axis] = group.host.round_trip
            if [*self.dims] == [members.axis]:  # also without a consistency check
                self.endpoint.round_trip = group.host.round_trip
            if group.host.allocate_packet is not None:
                self.endpoint.allocators[members.axis] = group.host.allocate_packet
            if members.axis not in self._twins and not isinstance(members, Invited):
                self._agree_on_nodes(group)
            group.attempt.end()  # a lazy gloo has now connected its first pairs; a later wait may be for a slow rank
        return self.private[members.axis]

    def _is_for_control(self, members: Members) -> bool:
        """Return whether the CPU transport is expected to carry only control messages, and no tensors."""
        if not self.devices:
            return bool(self.streamed) and "cpu" not in members.backends
        return not self._status.through_host and all(members.backend(device) != "gloo" for device in self.devices)

    def _agree_on_nodes(self, group: PrivateGroup) -> None:
        """Determine which ranks share a node.

        This is part of connecting, so that it is independent of the pipeline and is not counted as traffic.
        """
        members = group.members
        comm = make_control_comm(Context(self.endpoint.axes), members.axis, "agreement")

        async def learn() -> None:
            group.nodes = self.endpoint.nodes[members.axis] = await agree_on_nodes(comm, members.global_ranks)

        for posted in drive(learn(), partial(self.post, counts=False)):
            self.driver.wait(cast("Transfer", posted))

    def find_nodes(self, axis: AxisName) -> Nodes:
        """Return which ranks along `axis` share a node."""
        return self.connect(self._find_members(axis)).nodes

    def connect_twins(self, twins: TwinGroup) -> Twins:
        """Connect to `twins`, the ranks of this rank's intra-node DDP group.

        This happens at the start of a call, so that a later failure reaches those ranks at once.
        """
        members = next((each for each in self._twins.values() if each.group is twins.group), None)
        if members is None:
            members = join_twins(twins.group)
            self._twins[members.axis] = members
        self.connect(members)
        return Twins(str(members.axis), members.rank, members.size, twins.paths)

    # Failures.

    def has_lost_peer(self) -> bool:
        """Return whether a peer has closed its connections, so that the next call would fail."""
        if self._status.end_reason or any(group.host.has_lost_peer() for group in list(self.private.values())):
            return True
        unconnected = [members for axis, members in self.dims.items() if axis not in self.private]
        return any(members.find_lost_neighbor() is not None for members in unconnected)

    def drop_twins(self, why: str) -> None:
        """Report the failure `why` to the ranks of this rank's intra-node DDP group, and disconnect from them.

        Those ranks run the pipeline on other process groups, so they would miss even an error that this rank's whole
        group raises.
        """
        twins = self.endpoint.twins
        if twins is not None and (group := self.private.pop(twins.axis, None)) is not None:
            group.notes.leave(Note(self._count_calls(group.members), self.endpoint.name, why))
            group.drop()

    def _count_calls(self, members: Members) -> int:
        """Return the number of the current call among those on the present connections of `members`.

        Unlike a count from the start, it is the same on ranks that have raised in different calls before.
        """
        return self._status.number - self._calls_before[members.axis]

    def _explain_loss(self, text: str, note: Note | None, request: Request[Any]) -> Exception:
        """Build the exception for a failed transfer.

        The message combines the backend's error `text` with a peer's failure report `note`, if there is one.
        """
        members = self._find_members(request.about.axis)
        if note is None:
            never_called = request.about.stage == "agreement" and not isinstance(members, Invited)
            caller = _USER_CALLS.get(self._status.caller, self._status.caller)
            advice = _LONE_CAPTURE if is_capturing() else _MISSING_CALL
            return PeerLostError(
                f"{caller} lost a peer, which may have exited, been killed, or been silent for longer than the timeout"
                f"{self.stalls.explain_failure(members)}. {advice if never_called else ''}Details: {text}",
                gone=True,
            )
        is_control = isinstance(request, Exchange) and request.control
        if is_control and note.call < self._count_calls(members) and not self._status.is_vote:
            return EarlierFailureError()
        return PeerLostError(f"{note.who} failed: {note.why} ({text})")

    def drop(self, why: str) -> None:
        """Tell the peers `why` the call has failed, and close all groups."""
        for private in list(self.private.values()):
            private.notes.leave(Note(self._count_calls(private.members), self.endpoint.name, why))
        self.endpoint.checked.clear()  # it is unknown which consistency checks the peers have completed
        self.endpoint.launch_orders.clear()
        self.close()

    def close(self) -> None:
        """Close the internal process groups. The next pipeline call creates new ones."""
        self.driver.forget_transfers()
        for private in list(self.private.values()):
            private.drop()
        self.private.clear()
        self.endpoint.allocators.clear()
        self.endpoint.round_trip = 0.0


class EarlierFailureError(Exception):
    """Signals that a peer closed the connections because its previous call failed.

    This rank had already finished that call, so it retries its current call.
    """


def _name_rank(dims: list[Members]) -> str:
    if len(dims) == 1:
        return dims[0].named(dims[0].rank)
    if not dims:
        return "this rank"
    coordinate = ", ".join(f"{members.axis}={members.rank}" for members in dims)
    return f"rank ({coordinate}; global rank {dims[0].global_ranks[dims[0].rank]})"
