"""Checkpoints of pipeline state that is split among the ranks of a node (format 5).

These ranks hold identical replicas and are called twins; see `adapters/parameters/slices.py`. Each twin keeps a slice
of a state tensor: a range of its elements in row-major order. Slices may overlap, and the first twin's slice is usually
the whole tensor.

The checkpoint has the ordinary layout, with an empty tensor in place of each slice and the full shapes in its header. A
load template cannot have new keys, so the slices are stored in the upper half of the existing per-rank keys, or slots
(see `slots.py`). Each twin has a fixed range of slots, its band. A band holds the slices of the shared entries,
followed by the slices of each rank's entries. Bands do not depend on the number of twins, so a load template can
request all of them.

Only a model above 8M parameters is sliced, and only on at most 16 ranks per node and 512 nodes, or 30 nodes with
`error_feedback`. Each node keeps a whole copy on the host. On Linux its ranks share that copy, except from loading
weights or a gathered checkpoint until the next round.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.state.formats import check_format, is_checkpoint, read_header, read_shard
from ptcollect.foundation.state.layout import State, nest_entries
from ptcollect.foundation.state.slots import SLOTS, Slot, count_bands, find_band, list_filled, name_slot

MAX_TWINS = 16
MAX_RANKS = SLOTS // 2
MAX_OWNERS = 30
"""The most ranks that can have slices of their own, such as residuals. The last slots stay free, because a folder with
the bands of `slots.py` may lack them."""

Keys = tuple[str, ...]


class Slice(NamedTuple):
    """The elements `start` to `stop` of a leaf of `shape`."""

    shape: tuple[int, ...]
    start: int
    stop: int


class Assembled(NamedTuple):
    """The result of `assemble_slices`: the reassembled checkpoint, and the elements that were missing from it."""

    checkpoint: State
    paths: frozenset[str] = frozenset()
    """The leaves that were saved in slices."""
    gaps: Mapping[str, Sequence[slice]] = {}
    """The elements of the common entries that no slice has covered, by path. They are zeros."""
    is_complete: bool = True
    """Whether slices have covered all elements, also of this rank's own entries."""


def map_entries(state: Any, paths: Collection[str], function: Callable[[Keys, Tensor], Any], keys: Keys = ()) -> Any:
    """Return `state` with ``function(keys, tensor)`` in place of each tensor that a stage keeps for one of `paths`."""
    if isinstance(state, dict):
        return {key: map_entries(value, paths, function, (*keys, key)) for key, value in state.items()}
    return function(keys, state) if isinstance(state, Tensor) and len(keys) > 2 and keys[-1] in paths else state


def list_entries(state: State, paths: Collection[str]) -> dict[Keys, Tensor]:
    """Return the tensors that the stages keep for `paths`, by their keys."""
    entries: dict[Keys, Tensor] = {}
    map_entries(state, paths, entries.__setitem__)
    return entries


def name_slices(twin: int, twins: int) -> str:
    """Return the shard name for one rank's slice of a state that is split among the ranks of a node.

    `twin` is the rank's index among those `twins` ranks. The name prevents any other rank from loading the slice.
    """
    return f"shard {twin} of {twins} (twins)"


def refuse_slices(state: State | None) -> None:
    """Raise a PipelineError if `state` holds only slices, where a whole state is needed."""
    if isinstance(state, dict) and (count_saved_twins(state) or read_shard(state).endswith("(twins)")):
        raise PipelineError(
            'expected a whole state, got only one rank\'s part of it, because attach(group="nodes") divides the '
            'state among the ranks of a node; call handle.state_dict() on all ranks, and use its entry "pipeline"'
        )


def count_saved_twins(checkpoint: State) -> int:
    """Return across how many ranks of a node `checkpoint` was sliced; 0 if it is not a sliced checkpoint."""
    twins: int = read_header(checkpoint).get("twins", 0) if is_checkpoint(checkpoint) else 0
    return twins


def list_slice_slots(twins: Iterable[int], rank: int, ranks: int) -> list[int]:
    """Return the indices of the checkpoint entries that hold the state slices which `rank` must load.

    `ranks` is the current world size. Only slices saved by the node-local ranks `twins` are included.
    """
    return [_find_slot(twin, owner) for twin in twins for owner in (None, *range(rank, MAX_OWNERS, ranks))]


def _find_slot(twin: int, owner: int | None) -> int:
    return MAX_RANKS + twin * (1 + MAX_OWNERS) + (0 if owner is None else 1 + owner)


def request_slices(checkpoint: State, slot: Slot) -> State:
    """Return `checkpoint` with empty placeholders that make `torch.distributed.checkpoint` load the state slices.

    The placeholders cover any number of ranks per node. Do not save the result while another rank saves real slices,
    because the placeholders could be stored instead of those slices.
    """
    slots = list_slice_slots(range(MAX_TWINS), slot.rank, slot.ranks)
    if slot.is_distinct:  # earlier formats had a band for each twin under ZeRO
        band = find_band(slot.group, slot.groups)
        slots += [band[0], *band[1 + slot.rank :: slot.ranks]]
    return checkpoint | {key: () for key in map(name_slot, slots) if key not in checkpoint}


def keep_own_band(checkpoint: State, slot: Slot) -> State:
    """Return a loaded `checkpoint` without the entries that belong to other process groups.

    A load template from `request_slices` can load such entries as a side effect.
    """
    if not is_checkpoint(checkpoint) or count_bands(checkpoint) != slot.groups:
        return checkpoint
    band = find_band(slot.group, slot.groups)
    others = {name_slot(each) for each in range(MAX_RANKS, SLOTS) if each not in band}
    own = {key: value for key, value in checkpoint.items() if key not in others}
    return own if own.get(name_slot(band[0])) else checkpoint


def move_slices_to_band(checkpoint: State, slices: Mapping[str, Slice], slot: Slot, *, is_template: bool) -> State:
    """Return `checkpoint` with this rank's state `slices` moved to the keys reserved for its node-local rank.

    Each rank can then save its slices without gathering. ``slot.group`` is the node-local rank. If `is_template` is
    true, the result is meant for loading, and has empty placeholders for all slices instead of data.
    """
    upper = set(map(name_slot, range(MAX_RANKS, SLOTS)))
    result = {key: value for key, value in checkpoint.items() if key not in upper}
    # Between them, the ranks save every key, whichever a later template asks for.
    bands = list_slice_slots(range(slot.group, MAX_TWINS, slot.groups), slot.rank, slot.ranks)
    result |= dict.fromkeys(map(name_slot, [*bands, *range(_find_slot(MAX_TWINS, None), SLOTS)]), ())
    starts = {path: each.start for path, each in slices.items()}
    for key, owner in (("common", None), (name_slot(slot.rank), slot.rank)):
        if checkpoint[key] and (entries := list_entries(checkpoint[key][0], slices)):
            result[key] = map_entries(checkpoint[key][0], slices, lambda _, x: x.new_empty(0)), checkpoint[key][1]
            if not is_template:
                result[name_slot(_find_slot(slot.group, owner))] = nest_entries(entries), {"starts": starts}
    shapes = {path: each.shape for path, each in slices.items()}
    result["common"] = result["common"][0], result["common"][1] | {"twins": slot.groups, "shapes": shapes}
    return request_slices(result, slot) if is_template else result


def assemble_slices(checkpoint: State, wanted: Mapping[str, Slice], rank: int, ranks: int) -> Assembled:
    """Reassemble the state tensors that a checkpoint stores in slices, for `rank` at world size `ranks`.

    For a tensor listed in `wanted`, only the requested slice is built. All other tensors are built in full.

    Raises:
        PipelineError: a leaf was saved with another shape.
    """
    if not (twins := count_saved_twins(checkpoint)):
        return Assembled(checkpoint)
    check_format(checkpoint)
    header = dict(read_header(checkpoint))
    shapes, _ = header.pop("shapes"), header.pop("twins")
    targets = {path: wanted.get(path, Slice(tuple(shape), 0, math.prod(shape))) for path, shape in shapes.items()}
    for path, target in targets.items():
        check_shape(path, shapes[path], target.shape)

    def assemble(entries: State, owner: int | None) -> tuple[State, dict[str, list[slice]]]:
        slots = [checkpoint.get(name_slot(_find_slot(twin, owner))) for twin in range(twins)]
        bands = [(list_entries(each[0], targets), each[1]["starts"]) for each in slots if each]
        gaps = {}

        def fill(keys: Keys, like: Tensor) -> Tensor:
            path = keys[-1]
            pieces = [(starts[path], saved[keys]) for saved, starts in bands if keys in saved]
            flat, gaps[path] = _copy_pieces(pieces, targets[path], like.dtype)
            return flat if path in wanted else flat.view(targets[path].shape)

        return map_entries(entries, targets, fill), {path: each for path, each in gaps.items() if each}

    common, gaps = assemble(checkpoint["common"][0], None)
    upper = set(map(name_slot, range(MAX_RANKS, SLOTS)))
    result = {key: value for key, value in checkpoint.items() if key not in upper} | {"common": (common, header)}
    is_complete, replaced = not gaps, range(rank, checkpoint["ranks"], ranks)
    for owner in {*replaced, rank % checkpoint["ranks"], 0}:  # a new rank takes the layout of another's entries
        if saved := checkpoint.get(name_slot(owner)):
            own, missing = assemble(saved[0], owner)
            result[name_slot(owner)] = own, saved[1]
            is_complete = is_complete and not (missing and owner in replaced)
    return Assembled(result, frozenset(targets), gaps, is_complete)


def join_twin_checkpoints(parts: Sequence[State], shapes: Mapping[str, Sequence[int]]) -> State:
    """Merge the checkpoints of a node's ranks, which each hold a slice of the state, into one ordinary checkpoint.

    `consolidate` produced such separate checkpoints in release 0.5.

    Raises:
        PipelineError: the parts of a leaf are neither slices of its shape nor equal.
    """

    def join(states: Sequence[State]) -> Any:
        entries = [list_entries(state, shapes) for state in states]

        def concatenate(keys: Keys, first: Tensor) -> Tensor:
            pieces, shape = [each[keys] for each in entries], shapes[keys[-1]]
            if sum(map(torch.numel, pieces)) == math.prod(shape):
                return torch.cat(pieces).view(shape)
            if not all(torch.equal(piece, first) for piece in pieces):
                raise PipelineError(
                    f"the checkpoint does not match the model: leaf {keys[-1]!r} has shape {tuple(shape)}, but the "
                    f"ranks saved different tensors of shapes {[tuple(piece.shape) for piece in pieces]}; pass the "
                    "model that was saved. If this is that model, convert the folder with torch's dcp_to_torch_save "
                    "and pass the state in that file to handle.load_state_dict"
                )
            return first

        return map_entries(states[0], shapes, concatenate)

    # If `consolidate` got no group, the slots count all ranks, and the first twin may have gathered the others'.
    owners = [list_filled(part) for part in parts]
    owners[0] = sorted(set(owners[0]).difference(*owners[1:])) or owners[0]
    result = {"step": parts[0]["step"], "ranks": len(owners[0]) or parts[0]["ranks"]}
    result["common"] = join([part["common"][0] for part in parts]), read_header(parts[0])
    for node, ranks in enumerate(zip(*owners, strict=True)):
        slots = [part[name_slot(rank)] for part, rank in zip(parts, ranks, strict=True)]
        result[name_slot(node)] = join([slot[0] for slot in slots]), slots[0][1]
    return result


def _copy_pieces(pieces: Sequence[tuple[int, Tensor]], target: Slice, dtype: torch.dtype) -> tuple[Tensor, list[slice]]:
    """Assemble the slice `target` from sorted ``(start, values)`` pieces, and return it with the uncovered ranges."""
    flat, gaps, done = torch.zeros(target.stop - target.start, dtype=dtype, device="cpu"), [], 0
    for start, piece in pieces:
        offset = start - target.start
        begin, end = max(offset, 0), min(offset + len(piece), len(flat))
        if begin < end:
            flat[begin:end] = piece[begin - offset : end - offset]
            gaps.append(slice(done, begin))
            done = max(done, end)
    return flat, [gap for gap in (*gaps, slice(done, len(flat))) if gap.start < gap.stop]


def check_shape(path: str, saved: Sequence[int], expected: Sequence[int]) -> None:
    """Raise a PipelineError unless the state of leaf `path` was saved for the `expected` shape."""
    if tuple(saved) != tuple(expected):
        raise PipelineError(
            f"the state does not match the model: it has shape {tuple(saved)} for leaf {path!r}, which has shape "
            f"{tuple(expected)}; load it into the model that it was saved from, or call handle.reset()"
        )
