"""Sending the per-rank entries of a checkpoint between ranks."""

from __future__ import annotations

import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from ptcollect.comm.context import Context
from ptcollect.comm.control import for_control
from ptcollect.comm.requests import Packet
from ptcollect.errors import PeerLostError, TreeMismatchError, warn_caller
from ptcollect.leaves.tree import Leaves
from ptcollect.options import Group
from ptcollect.reducers.broadcast import broadcast
from ptcollect.runtime.process_groups import axes_of
from ptcollect.stages.chain import chain
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage import Stage
from ptcollect.state.checkpoint import move_to_cpu
from ptcollect.state.layout import StageStates, State
from ptcollect.state.serialization import deserialize, serialize

_ABANDONED_CALLS = 3  # that an interrupt can leave on a rank: a step, its vote, and the report of their failure
_PATIENCE = 30.0  # seconds
_REMINDER = (
    "ptcollect waits for other ranks to save their state too: call state_dict() or consolidate() on all ranks, and "
    "write the file on one of them; to save on one rank alone, use state_dict(gather=False)"
)


def gather_entries(own: State, slot: int, step: int, group: Group | None) -> dict[int, State]:
    """Return the entries `own` of all ranks by `slot` on the first rank, and nothing on the others."""
    gathered = _Gathered(move_to_cpu(own), slot)

    def gather() -> dict[int, State]:
        first = {"step": step, gathered.name: {}}
        _, after = gathered.update({"state": torch.zeros(0, device="cpu")}, first, group=group)
        return {int(rank): entries for rank, entries in after[gathered.name].items()}

    reminder = threading.Timer(_PATIENCE, warn_caller, (_REMINDER, RuntimeWarning))
    reminder.daemon = True
    reminder.start()
    try:
        # After Ctrl-C a peer may still be inside a step. This call makes that one fail, and the peer then saves too.
        for _ in range(_ABANDONED_CALLS if isinstance(sys.exc_info()[1], (KeyboardInterrupt, SystemExit)) else 0):
            with suppress(TreeMismatchError, PeerLostError):
                return gather()
        return gather()
    finally:
        reminder.cancel()


def broadcast_entries(entries: State, group: Group | None) -> State:
    """Return the first rank's `entries` on all ranks. The others pass entries with the same types."""
    copy = chain(*(broadcast(axis=axis) for axis in axes_of(group)))
    data = serialize(move_to_cpu(entries))
    size = int(copy(torch.tensor(data.numel(), device="cpu"), group=group))
    data = copy(data if data.numel() == size else data.new_zeros(size), group=group, donate=True)
    received: State = deserialize(data, entries)
    return received


@dataclass(frozen=True, repr=False)
class _Gathered(Pipeline):
    """Collects what all ranks have of their own on the first of them."""

    name = "state_dict"
    sends = True
    same_peers = False
    uses_step = True
    axis = None

    own: Mapping[str, Any] = field(compare=False)
    slot: int = field(compare=False)

    def __repr__(self) -> str:
        return "state_dict() or consolidate() (to save on one rank alone, use state_dict(gather=False))"

    @property
    def keepers(self) -> tuple[Stage, ...]:
        return (self,)

    def begin(self, params: Leaves) -> StageStates:
        return ({},)

    async def apply(self, tree: Leaves, state: StageStates, comm: Context) -> tuple[Leaves, StageStates]:
        found = {str(self.slot): self.own}
        for axis in comm.axes:
            along = for_control(comm, axis, self.name)
            if along.rank:
                mine = serialize(found)
                await along.exchange(send={0: _size(mine)}, recv={})
                await along.exchange(send={0: Packet(mine, mine.numel())}, recv={})
                found = {}
                continue
            others = range(1, along.size)
            sizes = await along.exchange(send={}, recv=dict.fromkeys(others, 8))
            numbers = {peer: int(packet.data.view(torch.int64)) for peer, packet in sizes.items()}
            for packet in (await along.exchange(send={}, recv=numbers)).values():
                found |= deserialize(packet.data, self.own)
        return tree, (found,)


def _size(data: Tensor) -> Packet:
    return Packet(torch.tensor([data.numel()], device="cpu").view(torch.uint8), 8)
