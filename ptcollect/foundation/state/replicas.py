"""Checkpoints of per-rank weights and optimizer state, for replicas that diverge between synchronizations.

Like any checkpoint, they have one slot per rank, which holds:

* ``"weights"``: local tensors by name, of all parameters and buffers that training may have changed;
* ``"last_trained"``: the last step in which each parameter required a gradient;
* ``"new"``: the parameters that were added and have not taken a step;
* ``"optimizers"``: for each optimizer its ``"state_dict"``, what identifies it, and how its steps are counted;
* ``"companions"``: the state dicts of the scaler, schedulers and callbacks;
* ``"edits"``, under DiLoCo since format 6: samples of the weights and their edits (see `adapters/parameters/edits.py`);
* ``"added_frozen"``, if any, since format 6: the frozen tensors added after `attach`, which a resumed model may lack;
* ``"has_leftover_state"``, if so: the optimizers' state differs between ranks since an earlier attachment.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor

from ptcollect.foundation.state.checkpoint import is_from_first_rank, pack_slots, read_slot, warn_of_first_rank
from ptcollect.foundation.state.formats import list_shards, open_checkpoint, read_common
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.state.slots import Slot, list_filled, name_slot

_KEY = "replica"


class Replicas(NamedTuple):
    """The saved replica states (weights and optimizer state) that one rank loads from a checkpoint."""

    step: int
    ranks: int
    """The world size that saved it."""
    entries: list[State]
    """The states of the saved ranks that this rank replaces; none if the world has grown and this rank is new."""
    stand_in: State
    """For a new rank, the state of another rank, if this checkpoint has one."""


def pack_replicas(entries: Mapping[int, State], step: int, slot: Slot, shard: str) -> State:
    """Return the checkpoint that the rank of `slot` saves, given the replica states `entries` by rank."""
    return pack_slots(step, slot, shard, {_KEY: {}}, {rank: {_KEY: each} for rank, each in entries.items()}, {})


def read_replicas(checkpoint: State, slot: Slot, shard: str, *, warns: bool = True) -> Replicas:
    """Return the replica states that the rank of `slot` loads, as they were saved. Warn if only rank 0 saved.

    Raises:
        PipelineError: its entries are missing, or the checkpoint is of another shard.
    """
    saved = open_checkpoint(checkpoint, shard)
    shared = read_common(saved)[_KEY]  # format 2 kept only the first rank's at step 0

    def read(rank: int) -> State:
        replica: State = shared or read_slot(saved, rank)[_KEY]
        return replica

    own = range(slot.rank, saved["ranks"], slot.ranks)
    filled = [0] if shared else list_filled(saved)
    if is_from_first_rank(saved, own):
        if warns:
            warn_of_first_rank(saved)
        return Replicas(saved["step"], saved["ranks"], [read(0)], {})
    other = next((rank for rank in (slot.rank % saved["ranks"], 0) if rank in filled), None)
    entries = [read(rank) for rank in own]
    stand_in = {} if own or other is None else read(other)
    return Replicas(saved["step"], saved["ranks"], entries, stand_in)


def list_steps(checkpoint: State, slot: Slot, shard: str) -> list[int]:
    """Return all step counts that are recorded in `checkpoint`, starting with this rank's.

    The counts differ if some ranks skipped a step. A count stored in a shared entry may come from any rank, because
    torch.distributed.checkpoint keeps only one rank's copy.
    """
    parts = [open_checkpoint(checkpoint[key], shard) for key in ("replicas", "pipeline") if checkpoint.get(key)]
    ranks = (slot.rank, *range(parts[0]["ranks"]))
    slots: list[Any] = [parts[0].get(name_slot(rank)) or () for rank in ranks]
    rank_steps = [each[1]["step"] for each in slots if len(each) > 1]
    shared_steps = [part["step"] for part in parts if "step" in part]
    return rank_steps + shared_steps


def list_saved_weights(checkpoint: State, shard: str) -> list[State]:
    """Return the weights of every replica of the model's `shard` in `checkpoint`, of any rank, without checking it."""
    slots = (checkpoint.get(shard, {}) if list_shards(checkpoint) else checkpoint).values()
    replicas = [slot[0].get(_KEY) for slot in slots if isinstance(slot, (tuple, list)) and slot]
    return [replica["weights"] for replica in replicas if replica]


def replace_steps(checkpoint: Any, step: int) -> Any:
    """Return `checkpoint`, or a nested part of one, with every recorded step count set to `step`."""
    if isinstance(checkpoint, dict):
        return {key: step if key == "step" else replace_steps(value, step) for key, value in checkpoint.items()}
    if isinstance(checkpoint, (tuple, list)) and checkpoint[1:] and "step" in checkpoint[1]:  # a slot's header
        return checkpoint[0], checkpoint[1] | {"step": step}
    return checkpoint


def mark_dtensor(shard: Tensor, index: int, layout: tuple[Any, ...] = ()) -> State:
    """Return a plain dict that represents a DTensor of the optimizer state, given its local `shard`.

    A DeviceMesh cannot be sent to another rank, so the dict stores the `index` of an optimizer parameter on the same
    mesh. `layout` holds the DTensor's placements, shape and strides, and is empty if they equal the parameter's.
    """
    return {"dtensor": shard, "like": index, "layout": layout}


def is_dtensor_mark(value: object) -> bool:
    """Return whether `value` is from `mark_dtensor`."""
    return isinstance(value, dict) and value.keys() == {"dtensor", "like", "layout"}
