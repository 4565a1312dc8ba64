"""Control messages: collective calls that exchange flags or other metadata between ranks, without running a pipeline.

A control message is queued in order with the group's other calls and begins with the same consistency check, so a rank
that makes another call instead gets an error that names both. That check also combines the flags: a unanimous vote
costs one record.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from ptcollect.engine.call.agreement import Proposal, agree, agree_with_twins
from ptcollect.engine.call.caller import Caller
from ptcollect.engine.call.endpoint import Endpoint
from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.tree import Leaves, sorted_paths
from ptcollect.foundation.options import Options
from ptcollect.stages.comm.context import Context, position
from ptcollect.stages.stage_internals import Sent


@dataclass(frozen=True, eq=False)
class Control:
    """One rank's arguments to a control message, a collective call that exchanges metadata instead of gradients."""

    caller: str
    """Names the call in errors; it must be the same on all ranks, as must `step` and the names of the flags."""
    flags: Mapping[str, bool] = field(default_factory=dict)
    step: int = 0
    leaves: Leaves = field(default_factory=dict)
    """Tensors whose shapes and dtypes must agree along the mesh dims that `routes` has for them."""
    routes: Sent | None = None
    exchange: Callable[[Context], Awaitable[Any]] | None = None
    """Runs once the ranks have agreed."""
    failure: str = ""
    """If not empty, the call fails on all ranks with this message."""
    read_flags: Callable[[], Mapping[str, bool]] | None = None
    """Replaces `flags` where they have to wait for a device. It runs on the thread that sends the message."""

    def __repr__(self) -> str:
        return self.caller


class Reply(NamedTuple):
    """The outcome of a control message."""

    flags: list[str]
    """The flags that at least one rank has set."""
    result: Any
    """What `Control.exchange` has returned."""


async def run_control(control: Control, endpoint: Endpoint, options: Options, caller: Caller) -> Reply:
    """Run `control` on one rank."""
    context = Context(endpoint.axes, find_nodes=endpoint.find_nodes, twins=endpoint.twins)
    failure = PipelineError(control.failure) if control.failure else None
    flags = control.flags if control.read_flags is None else control.read_flags()
    # A flag is an empty leaf, which the check adds on the ranks that lack it.
    leaves = control.leaves | {name: torch.empty(0, device="cpu") for name, is_set in flags.items() if is_set}
    if position(endpoint.axes)[1] > 1:
        routes = dict.fromkeys(context.axes, frozenset(flags)) if control.routes is None else control.routes
        paths = tuple(sorted_paths(frozenset[str]().union(*routes.values())))
        proposal = Proposal(
            control.caller, endpoint, options, caller, control.step, leaves, paths, tuple(routes), failure
        )
        leaves, _ = await agree(proposal, context)
        if context.twins is not None:
            await agree_with_twins(proposal, context.twins)
        if caller.probe is not None and caller.probe.may_differ:
            await caller.probe.find_difference(context)
    elif failure is not None:
        raise failure
    result = None if control.exchange is None else await control.exchange(context)
    return Reply([name for name in flags if name in leaves], result)
