"""Sending the per-rank entries of a checkpoint between ranks."""

from __future__ import annotations

import sys
import threading
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ptcollect.engine.call.caller import AUXILIARY, Caller
from ptcollect.engine.call.control import Control
from ptcollect.engine.distributed.engine import send_control
from ptcollect.engine.distributed.process_groups import axes_of
from ptcollect.errors import PeerLostError, TreeMismatchError, warn_caller
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.foundation.state.checkpoint import move_to_cpu
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.serialization import deserialize, serialize
from ptcollect.reducers.broadcast import broadcast
from ptcollect.stages.chain import chain
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.control import any_rank, make_control_comm
from ptcollect.stages.comm.requests import Packet

_ABANDONED_CALLS = 3  # calls that an interrupt can leave on a rank: a step, its vote, and their failure report
_PATIENCE = 30.0  # seconds
_CALLER = "state_dict() or consolidate() (to save on one rank alone, use state_dict(gather=False))"
_REMINDER = (
    "ptcollect waits for other ranks to save their state too: call state_dict() or consolidate() on all ranks, and "
    "write the file on one of them; to save on one rank alone, use state_dict(gather=False). This is harmless if the "
    "other ranks are only late"
)


def gather_entries(own: State, slot: int, step: int, group: Group | None) -> dict[int, State]:
    """Gather each rank's checkpoint entries `own` on the first rank, keyed by `slot`; other ranks get ``{}``."""
    control = Control(_CALLER, step=step, exchange=partial(_collect_entries, move_to_cpu(own), slot))
    return {int(rank): entries for rank, entries in send_for_checkpoint(control, {"group": group}).items()}


def send_for_checkpoint(control: Control, options: RunOptions, caller: Caller = AUXILIARY) -> Any:
    """Send a control message for ``state_dict()`` and return its result; warn if other ranks are slow to join."""
    reminder = threading.Timer(_PATIENCE, warn_caller, (_REMINDER, RuntimeWarning))
    reminder.daemon = True
    reminder.start()
    try:
        # After Ctrl-C a peer may still be inside a step. This call makes that one fail, and the peer then saves too.
        for _ in range(_ABANDONED_CALLS if isinstance(sys.exc_info()[1], (KeyboardInterrupt, SystemExit)) else 0):
            with suppress(TreeMismatchError, PeerLostError):
                return send_control(control, options, caller).result
        return send_control(control, options, caller).result
    finally:
        reminder.cancel()


def broadcast_entries(entries: State, group: Group | None, root: int = 0) -> State:
    """Broadcast `entries` from rank `root` and return them. The other ranks must pass entries of the same types."""
    stages = []
    for axis, place in reversed(axes_of(group).items()):  # a mesh is numbered in row-major order
        root, index = divmod(root, place.size)
        stages.append(broadcast(root=index, axis=axis))
    copy = chain(*stages)
    data = serialize(move_to_cpu(entries))
    size = int(copy(torch.tensor(data.numel(), device="cpu"), group=group))
    data = copy(data if data.numel() == size else data.new_zeros(size), group=group, donate=True)
    received: State = deserialize(data, entries)
    return received


async def _collect_entries(own: State, slot: int, context: Context) -> State:
    """Gather the checkpoint entries of all ranks on the first rank, keyed by slot, one mesh dim at a time."""
    entries = {str(slot): own}
    for axis in context.axes:
        comm = make_control_comm(context, axis, "state_dict")
        if comm.rank:
            payload = serialize(entries)
            await comm.exchange(send={0: _encode_size(payload)}, recv={})
            await comm.exchange(send={0: Packet(payload, payload.numel())}, recv={})
            entries = {}
            continue
        peers = range(1, comm.size)
        sizes = await comm.exchange(send={}, recv=dict.fromkeys(peers, 8))
        byte_counts = {peer: int(packet.data.view(torch.int64)) for peer, packet in sizes.items()}
        for packet in (await comm.exchange(send={}, recv=byte_counts)).values():
            entries |= deserialize(packet.data, own)
    await any_rank(False, context)  # the senders must fail too if the first rank could not read their entries
    return entries


def _encode_size(data: Tensor) -> Packet:
    return Packet(torch.tensor([data.numel()], device="cpu").view(torch.uint8), 8)
