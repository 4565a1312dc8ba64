"""Packs pipeline state into checkpoints, and redistributes its per-rank entries when the world size changes.

A checkpoint holds the entries that all ranks share once, and one slot per rank for the others; see `slots.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import optree
from torch import Tensor

from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.state.fit import fill_missing_entries
from ptcollect.foundation.state.formats import ANY, FORMAT, make_state, read_common, read_header, read_shard
from ptcollect.foundation.state.layout import Keeper, Keepers, Merge, State, merge_of
from ptcollect.foundation.state.partial import read_path
from ptcollect.foundation.state.slots import SLOTS, Slot, list_filled, move_to_band, name_slot
from ptcollect.foundation.state.spans import name_spans, read_spans


def has_per_rank_entries(state: State, keepers: Keepers) -> bool:
    """Return whether any entry of `state` may differ between ranks."""
    return any(
        merge_of(stage, entry) != "same" and (not isinstance(value, dict) or bool(value))
        for key, stage in keepers.items()
        for entry, value in state[key].items()
    )


def pack_checkpoint(state: State, keepers: Keepers, slot: Slot, others: Mapping[int, State]) -> State:
    """Convert this rank's pipeline `state` into a checkpoint on the CPU.

    `others` maps other ranks to their rank-specific entries (see `own_part`), which are stored in the checkpoint too.
    """
    step = state["step"]
    own: dict[int, State | None]
    if step:
        own = {**others, slot.rank: own_part(state, keepers)}
        common = common_part(state, keepers)
    else:  # all ranks have the same state; when this is a template for loading, a new rank also requests rank 0's slot
        own = {0: None} if _has_entries(state, keepers, "copy") else {}
        common = {key: state[key] for key in keepers}
    options = {key: dict(each) for key, stage in keepers.items() if (each := stage.list_state_options(step))}
    return pack_slots(step, slot, read_shard(state), common, own, options)


def pack_slots(
    step: int, slot: Slot, shard: str, common: State, own: Mapping[int, State | None], options: State
) -> State:
    """Build a checkpoint from the entries that all ranks share (`common`) and the entries of each rank (`own`).

    Empty placeholders are added for the other ranks whose entries this rank may load after a change of world size.
    """
    header = {"format": FORMAT} | ({"options": options} if options else {})
    checkpoint = {"step": step, "ranks": slot.ranks, "common": (move_to_cpu(common), header)}
    for rank in sorted({*range(slot.rank, max(SLOTS, slot.ranks), slot.ranks), *own}):
        entries = own.get(rank)
        checkpoint[name_slot(rank)] = () if entries is None else (move_to_cpu(entries), {"step": step})
    checkpoint = move_to_band(checkpoint, slot)
    return {shard: checkpoint} if shard else checkpoint


def move_to_cpu(state: Any) -> Any:
    """Return `state` with its tensors on the CPU; those that are there already are not copied."""
    return optree.tree_map(lambda x: x.detach().cpu() if isinstance(x, Tensor) and not x.is_meta else x, state)


def _has_entries(state: State, keepers: Keepers, merge: Merge) -> bool:
    return any(
        merge_of(stage, entry) == merge and optree.tree_leaves(value)
        for key, stage in keepers.items()
        for entry, value in state[key].items()
    )


def unpack_checkpoint(
    saved: State, keepers: Keepers, first: State, rank: int, ranks: int, *, op: str, warns: bool = True
) -> State:
    """Return the state of `rank` at world size `ranks`, from a checkpoint that was saved at any world size.

    Args:
        saved: the result of `pack_checkpoint`.
        keepers: the stateful stages, by their key in the state.
        first: the initial state of those stages for a tree without parameters.
        rank: the rank whose state is returned.
        ranks: the current world size.
        op: the pipeline's reduction, ``"mean"`` or ``"sum"``.
        warns: whether to warn if only the first rank has saved.

    Raises:
        PipelineError: the per-rank entries of a rank are missing.
    """
    common, before = read_common(saved), saved["ranks"]
    _check_options(saved, keepers)
    present = [slot[0] for index in range(before) if (slot := saved.get(name_slot(index)))]
    own = []
    # If the pipeline keeps nothing per rank, nothing was gathered, and the file of any rank serves all.
    if saved["step"] and (not present or any(has_per_rank_entries(entries, keepers) for entries in present)):
        slots = range(rank, before, ranks)
        # State that depends on all ranks, such as gossip's estimates, cannot continue on the first rank alone.
        if is_from_first_rank(saved, slots) and not _has_entries(present[0], keepers, "new"):
            slots = slots[: rank == 0]
            if warns:
                warn_of_first_rank(saved)
        own = [read_slot(saved, slot) for slot in slots]
        if not own and (other := saved.get(name_slot(rank % before)) or saved.get(name_slot(0))):
            own = [zero_additive_entries(other[0], keepers)]  # a new rank has no residual, and copies the rest
    return build_rank_state(own, common, keepers, first, before, ranks, op=op)


def is_from_first_rank(saved: State, slots: range) -> bool:
    """Return whether the checkpoint holds only rank 0's entries although those of other ranks are needed.

    `slots` lists the ranks whose entries are needed.
    """
    return any(slots) and list_filled(saved) == [0]


def warn_of_first_rank(saved: State) -> None:
    """Warn that a checkpoint lacks the entries of all ranks but the first."""
    warn_caller(
        f"only the first of {saved['ranks']} ranks saved the checkpoint of step {saved['step']}. The state that all "
        "ranks share is restored; the other ranks start from the first rank's weights and optimizer state, with zero "
        "residuals. To resume exactly, save on all ranks",
        RuntimeWarning,
    )


def _check_options(saved: State, keepers: Keepers) -> None:
    for key, options in read_header(saved).get("options", {}).items():
        current = keepers[key].list_state_options(saved["step"])
        if (name := next((name for name in options if options[name] != current.get(name)), None)) is not None:
            raise PipelineError(
                f"the checkpoint of step {saved['step']} was saved with {name}={options[name]} in {key}, and this "
                f"pipeline has {name}={current.get(name)}; resume with the saved options, or start a fresh state"
            )


def read_slot(saved: State, slot: int) -> State:
    """Return the per-rank entries that rank `slot` saved.

    Raises:
        PipelineError: they are missing, or of another step.
    """
    if not saved.get(name_slot(slot)):
        raise PipelineError(
            f"the checkpoint is missing the per-rank state of rank {slot} of {saved['ranks']}; to save a single file, "
            "call state_dict() on all ranks with gather=True, and write the file on the first rank; for a folder of "
            "torch.distributed.checkpoint, load it with pc.read_checkpoint"
        )
    entries, *header = saved[name_slot(slot)]
    if header and header[0]["step"] != saved["step"]:
        raise PipelineError(
            f"the checkpoint was saved at step {saved['step']}, but rank {slot} saved its part at step "
            f"{header[0]['step']}; all ranks must save after the same step"
        )
    return dict(entries)


def extend_checkpoint(saved: State, first: State) -> State:
    """Return the checkpoint `saved` with initial state added for the parameters that it does not cover.

    The new entries are taken from the initial state `first`, and are added for every saved rank.
    """

    def extend(part: State) -> State:
        return {
            key: fill_missing_entries({entry: _drop_known(first[key].get(entry), own[entry]) for entry in own}, own)
            for key, own in part.items()
        }

    return {
        key: (extend(value[0]), *value[1:]) if isinstance(value, tuple) and value else value
        for key, value in saved.items()
    }


def _drop_known(first: Any, saved: Any) -> Any:
    """Return the initial entries `first`, omitting each tensor whose residual `saved` stores only in parts.

    An initial entry would make that tensor's state look complete, so the saved parts would never be converted.
    """
    if not isinstance(first, dict) or not isinstance(saved, dict):
        return first
    partial = {read_path(key) for key in saved if isinstance(key, str)} - saved.keys()
    return {path: entry for path, entry in first.items() if path not in partial}


def build_rank_state(
    own: Sequence[State], common: State, keepers: Keepers, first: State, before: int, ranks: int, *, op: str
) -> State:
    """Build one rank's state at world size `ranks` from the per-rank entries `own`, saved at world size `before`."""
    factor = ranks / before if op == "mean" else 1.0
    state: State = {}
    for key, stage in keepers.items():
        entries = [each[key] for each in own]
        if entries and before != ranks:
            entries = [stage.closed(_merge_rank_entries([stage.opened(each) for each in entries], stage, factor))]
        own_entries: Any = optree.tree_map(_clone_if_tensor, entries[0]) if entries else {}
        state[key] = {**first[key], **common[key], **own_entries}
    return make_state(common["step"], state, owner=(ANY, ranks) if has_per_rank_entries(state, keepers) else None)


def _merge_rank_entries(entries: Sequence[State], stage: Keeper, factor: float) -> State:
    """Merge the per-rank entries that several ranks saved for `stage`, after a change of the world size."""
    merges = {key: merge_of(stage, key) for each in entries for key in each}
    found = {key: [each[key] for each in entries if key in each] for key, merge in merges.items() if merge != "new"}
    merged = {key: sum_entries(each, factor) if merges[key] == "sum" else each[0] for key, each in found.items()}
    if isinstance(merged.get("residual"), dict):  # some ranks may have had ranges of a leaf, and others all of it
        merged["residual"] = name_spans(read_spans(merged["residual"]))
    return merged


def own_part(state: State, keepers: Keepers) -> State:
    """Return the entries of `state` that may differ between ranks."""
    return _part(state, keepers, own=True)


def common_part(state: State, keepers: Keepers) -> State:
    """Return the entries of `state` that are the same on all ranks."""
    return _part(state, keepers, own=False)


def _part(state: State, keepers: Keepers, *, own: bool) -> State:
    return {
        key: {entry: value for entry, value in state[key].items() if (merge_of(stage, entry) != "same") == own}
        for key, stage in keepers.items()
    }


def zero_additive_entries(state: State, keepers: Keepers) -> State:
    """Return `state` with its additive entries, such as residuals, zeroed, for a rank that contributes nothing."""
    return _map_additive_entries(state, keepers, lambda key, entry, value: sum_entries([value], 0.0))


def restore_additive_entries(before: State, after: State, keepers: Keepers) -> State:
    """Return `after` plus the additive entries of `before`, such as residuals, which were zeroed to compute `after`."""
    opened = {key: stage.opened(before[key]) for key, stage in keepers.items()}
    return _map_additive_entries(after, keepers, lambda key, entry, value: sum_entries([opened[key][entry], value]))


def _map_additive_entries(state: State, keepers: Keepers, change: Callable[[str, str, Any], Any]) -> State:
    """Return `state` with `change` applied to each additive entry, whose merge rule is ``"sum"``."""
    out = dict(state)
    for key, stage in keepers.items():
        own = stage.opened(state[key])
        sums = {entry: change(key, entry, value) for entry, value in own.items() if merge_of(stage, entry) == "sum"}
        out[key] = stage.closed({**own, **sums}) if sums else state[key]
    return out


def sum_entries(entries: Sequence[Any], factor: float = 1.0) -> Any:
    """Return the elementwise sum of `entries` times `factor`. A path that an entry lacks counts as zero."""
    if isinstance(entries[0], dict):
        keys = dict.fromkeys(key for entry in entries for key in entry)
        return {key: sum_entries([entry[key] for entry in entries if key in entry], factor) for key in keys}
    if isinstance(entries[0], Tensor):  # format 1 kept the first rank's on its device, and the others' on the CPU
        entries = [entry.to(entries[0].device) for entry in entries]
    total = sum(entries[1:], entries[0]) * factor
    return total.to(entries[0].dtype) if isinstance(total, Tensor) else type(entries[0])(total)


def _clone_if_tensor(value: Any) -> Any:
    return value.clone() if isinstance(value, Tensor) else value
