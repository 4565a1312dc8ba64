"""`Endpoint`: what one rank knows about a group, across calls."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from ptcollect.engine.call.known_leaves import KnownTrees
from ptcollect.engine.call.launch_order import LaunchOrders
from ptcollect.foundation.axis_names import AxisName
from ptcollect.stages.comm.call_facts import Links
from ptcollect.stages.comm.context import Axis
from ptcollect.stages.comm.nodes import Nodes
from ptcollect.stages.comm.twins import Twins


@dataclass(eq=False)
class Endpoint(Links):
    """One rank's view of a group, kept across calls: its axes, its name in error messages, and cached check results."""

    axes: dict[AxisName, Axis]
    name: str
    ranks: Mapping[AxisName, Sequence[int]] = field(default_factory=dict)
    """Axis -> the global ranks along it; empty where there are no real ones."""
    last_failed: bool = False
    unanimous: Exception | None = None
    """The current call's error if every rank raises it, in which case the connections remain usable."""
    checked: set[bytes] = field(default_factory=set)
    """Digests of the pipelines that have been called here with ``check="first"``."""
    find_nodes: Callable[[AxisName], Nodes] | None = None
    """See `Context.find_nodes`."""
    nodes: dict[AxisName, Nodes] = field(default_factory=dict)
    """The nodes along each axis whose ranks have connected and agreed on them."""
    twins: Twins | None = None
    """The twins (ranks of this node that DDP keeps equal) in the current call."""
    round_trips: dict[AxisName, float] = field(default_factory=dict)
    """Axis -> `Transport.round_trip`, which only the ranks along it have in common."""
    round_trip: float = 0.0
    """The longest round-trip time on any rank, once the ranks have agreed on it. It determines the window."""
    mesh_number: int = 0
    """See `MeshGrid.number`."""
    direct_calls: int = 0
    """The user's own calls on which the ranks have agreed. A backward pass names its call by this number."""
    launch_orders: LaunchOrders = field(default_factory=LaunchOrders)
    known_trees: KnownTrees = field(default_factory=KnownTrees)

    def assume_round_trip(self, seconds: float) -> None:
        """Set the round-trip time along every axis to `seconds`, for a simulated rank."""
        self.round_trip, self.round_trips = seconds, dict.fromkeys(self.axes, seconds)
