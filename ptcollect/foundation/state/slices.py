"""Checkpoints of a state that is sliced across a node's identical replicas, called twins (format 5).

See `adapters/parameters/slices.py`.

A slice is a range of a leaf's elements in row-major order. The checkpoint is an ordinary one with an empty tensor in
place of each slice, and with the shapes of those leaves in its header. The slices are in the upper half of the slots,
because a template cannot have new keys (see `slots.py`). Each twin has a band there: first the slices of the common
entries, then those of each rank's own. Bands do not depend on the number of twins, so a template can ask for all.
Slices may overlap: that of the first twin is usually the whole leaf.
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
    """Return the ``"shard"`` label for the state slices of node-local rank `twin`, so that no other rank loads them."""
    return f"shard {twin} of {twins} (twins)"


def refuse_slices(state: State | None) -> None:
    """Raise a PipelineError if `state` holds only slices, where a whole state is needed."""
    if isinstance(state, dict) and (count_saved_twins(state) or read_shard(state).endswith("(twins)")):
        raise PipelineError(
            'expected a whole state, got the slices that one rank of a node keeps under attach(group="nodes"); call '
            'handle.state_dict() on all ranks, and use its entry "pipeline"'
        )


def count_saved_twins(checkpoint: State) -> int:
    """Return across how many ranks of a node `checkpoint` was sliced; 0 if it is not a sliced checkpoint."""
    twins: int = read_header(checkpoint).get("twins", 0) if is_checkpoint(checkpoint) else 0
    return twins


def list_slice_slots(twins: Iterable[int], rank: int, ranks: int) -> list[int]:
    """Return the checkpoint slots from which `rank` of `ranks` loads the slices of the node-local ranks `twins`."""
    return [_find_slot(twin, owner) for twin in twins for owner in (None, *range(rank, MAX_OWNERS, ranks))]


def _find_slot(twin: int, owner: int | None) -> int:
    return MAX_RANKS + twin * (1 + MAX_OWNERS) + (0 if owner is None else 1 + owner)


def request_slices(checkpoint: State, slot: Slot) -> State:
    """Return `checkpoint` as a load template, with empty slots for the slices of any number of ranks per node.

    No rank may save slices beside it: `torch.distributed.checkpoint` could keep the empty slots in their place.
    """
    slots = list_slice_slots(range(MAX_TWINS), slot.rank, slot.ranks)
    if slot.is_distinct:  # earlier formats had a band for each twin under ZeRO
        band = find_band(slot.group, slot.groups)
        slots += [band[0], *band[1 + slot.rank :: slot.ranks]]
    return checkpoint | {key: () for key in map(name_slot, slots) if key not in checkpoint}


def keep_own_band(checkpoint: State, slot: Slot) -> State:
    """Return `checkpoint` without the slots of other rank groups, which `request_slices` may have caused to load."""
    if not is_checkpoint(checkpoint) or count_bands(checkpoint) != slot.groups:
        return checkpoint
    band = find_band(slot.group, slot.groups)
    others = {name_slot(each) for each in range(MAX_RANKS, SLOTS) if each not in band}
    own = {key: value for key, value in checkpoint.items() if key not in others}
    return own if own.get(name_slot(band[0])) else checkpoint


def move_slices_to_band(checkpoint: State, slices: Mapping[str, Slice], slot: Slot, *, is_template: bool) -> State:
    """Return `checkpoint` with its `slices` moved to the slots reserved for the node-local rank ``slot.group``.

    That rank can save the result without gathering. A load template holds no slices, and requests all of them.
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
    """Reassemble a sliced checkpoint for `rank` of `ranks`. Leaves in `wanted` get that slice; others are whole.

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
    """Return an ordinary checkpoint, given one of each twin's slices, as `consolidate` made them in release 0.5.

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
                    f"expected slices of leaf {keys[-1]!r} of shape {tuple(shape)}, got different tensors of shapes "
                    f"{[tuple(piece.shape) for piece in pieces]}; pass the model that was saved, or convert the folder "
                    "with torch's dcp_to_torch_save and pass the state in that file to handle.load_state_dict"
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
            f"the state does not fit: it has shape {tuple(saved)} for leaf {path!r}, which has shape "
            f"{tuple(expected)}; load it into the model that it was saved from, or call handle.reset()"
        )
