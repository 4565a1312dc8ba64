"""Checks that the stages' states match the leaves of a call, and initializes state for new leaves.

A state matches if it has the same entries, shapes and dtypes as the initial state for these leaves. No stage therefore
has to validate its state, or to initialize it in the middle of a run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

import optree
import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import has_little_range, wide_dtype
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import Keepers, StageStates, State, merge_of
from ptcollect.foundation.state.spans import Spans

Kind: TypeAlias = "tuple[torch.Size, torch.dtype, torch.device]"
"""The shape, dtype and device of a tensor."""
Keys: TypeAlias = "tuple[str, ...]"


def has_start(state: State, keepers: Keepers) -> bool:
    """Return whether any stage's state must be initialized from the parameters before the optimizer step.

    Such state cannot be created lazily, because the step has changed the parameters by then.
    """
    return any(
        stage.works_on == "parameters" and any(isinstance(entry, dict) for entry in state[key].values())
        for key, stage in keepers.items()
    )


@dataclass(frozen=True)
class Form:
    """The expected structure of the stages' states for a set of leaves: keys, shapes, dtypes and devices."""

    keepers: Keepers
    """The stages, by their key in the state."""
    by_path: Mapping[tuple[int, Keys], Mapping[str, Kind | type]]
    """Stage index and keys of each per-leaf dict -> for each leaf, its tensor's `Kind` or its number's type."""
    others: Mapping[tuple[int, Keys], type | str]
    """Stage index and keys of each other entry -> its type, or the string that identifies the state's configuration."""
    devices: Mapping[tuple[int, Keys], torch.device]
    """Those of `others` that are tensors and belong on an accelerator -> that device."""
    layout: StageStates
    """The initial state, as meta tensors."""

    @staticmethod
    def of(first: StageStates, keepers: Keepers, devices: Mapping[str, torch.device]) -> Form:
        """Return the structure of `first`, the stages' initial states. `devices` gives each leaf's device by path."""
        by_path: dict[tuple[int, Keys], dict[str, Kind | type]] = {}
        others: dict[tuple[int, Keys], type | str] = {}
        placed: dict[tuple[int, Keys], torch.device] = {}
        for stage, own in enumerate(first):
            for keys, value in _entries(own):
                if len(keys) > 1 and keys[-1] in devices:
                    number = not isinstance(value, Tensor)
                    expected = type(value) if number else (value.shape, value.dtype, devices[keys[-1]])
                    by_path.setdefault((stage, keys[:-1]), {})[keys[-1]] = expected
                elif isinstance(value, Tensor):
                    others[stage, keys] = Tensor
                    if devices:
                        placed[stage, keys] = next(iter(devices.values())) if value.is_meta else value.device
                else:
                    others[stage, keys] = value if isinstance(value, str) else type(value)
        placed = {place: device for place, device in placed.items() if device.type != "cpu"}
        return Form(keepers, by_path, others, placed, _to_meta(first))

    def matches(self, kept: StageStates) -> bool:
        """Return whether the stage states `kept` have this structure. This runs at every step."""
        for (stage, keys), needed in self.others.items():
            found = _get_nested(kept[stage], keys)
            fits = found == needed if isinstance(needed, str) else isinstance(found, needed)
            if not fits:
                return False
        if any(_get_nested(kept[stage], keys).is_cpu for stage, keys in self.devices):
            return False
        return all(
            _matches_kinds(_get_nested(kept[stage], keys), kinds) for (stage, keys), kinds in self.by_path.items()
        )

    def where(self, stage: int, keys: Keys) -> str:
        """Return the dotted name of a state entry, for error messages."""
        return ".".join((list(self.keepers)[stage], *keys))


def fit_stage_states(
    kept: StageStates, form: Form, leaves: Leaves, begin: Callable[[Leaves], StageStates], *, start: bool
) -> StageStates:
    """Return the stage states `kept` extended to new leaves, and moved to the devices of `leaves`.

    Args:
        kept: the stages' states, which are not modified.
        form: the structure of the initial state for `leaves`.
        leaves: the leaves of the next call.
        begin: returns the initial state for the given leaves.
        start: whether `leaves` are parameters as they are before a step.

    Raises:
        PipelineError: an entry is missing, or does not match its leaf.
    """
    _check_other_entries(kept, form)
    for (stage, keys), device in form.devices.items():  # a checkpoint may have been loaded on the CPU
        kept = (*kept[:stage], _move_entry(kept[stage], keys, device), *kept[stage + 1 :])
    mismatched = [
        (stage, keys)
        for (stage, keys), kinds in form.by_path.items()
        if not _matches_kinds(_get_nested(kept[stage], keys), kinds)
    ]
    if not mismatched:
        return kept

    new_paths: set[str] = set()
    for stage, keys in mismatched:
        missing = _find_missing_entries(kept, form, stage, keys)
        _check_can_initialize(missing, kept, form, (stage, keys), start=start)
        new_paths.update(missing)
    kept = _move_to_leaf_devices(kept, leaves)
    if new_paths:
        kept = fill_missing_entries(begin({path: leaf for path, leaf in leaves.items() if path in new_paths}), kept)
    return kept


def _check_other_entries(states: StageStates, form: Form) -> None:
    """Raise unless `states` have all entries that belong to no leaf. These cannot be created later."""
    for (stage, keys), needed in form.others.items():
        found = _get_nested(states[stage], keys)
        if isinstance(needed, str) and isinstance(found, str) and found != needed:
            raise _misfit(f"was created for {found}, but this pipeline uses {needed}")
        if not isinstance(found, str if isinstance(needed, str) else needed):
            raise _misfit(f"has no {form.where(stage, keys)}")


def _find_missing_entries(states: StageStates, form: Form, stage: int, keys: Keys) -> list[str]:
    """Return the paths that a per-leaf dict of `states` lacks, and raise if an entry does not fit its leaf."""
    entries, kinds, where = _get_nested(states[stage], keys), form.by_path[stage, keys], form.where(stage, keys)
    if not isinstance(entries, dict):
        raise _misfit(f"has no {where}")
    missing = [path for path in kinds if entries.get(path) is None]
    for path in kinds.keys() - missing:
        entry = entries[path]
        if not _fits(entry, kinds[path]):
            has = _describe_kind(entry if isinstance(entry, (Tensor, Spans)) else type(entry))
            raise _misfit(f"has {has} in {where} for leaf {path!r}, but expected {_describe_kind(kinds[path])}")
    return missing


def _check_can_initialize(
    paths: list[str], states: StageStates, form: Form, place: tuple[int, Keys], *, start: bool
) -> None:
    """Raise unless the per-leaf dict at `place` may get initial entries for `paths` in the middle of a run."""
    stage, keys = place
    keeper, where = list(form.keepers.values())[stage], form.where(stage, keys)
    if paths and keeper.works_on == "parameters" and not start:
        raise PipelineError(
            f"the state entry {where} has no initial value for parameter {paths[0]!r}, which the optimizer may "
            "already have changed; after adding or unfreezing parameters, call this before the next step:\n"
            "    state = pipeline.init(module, state)"
        )
    if merge_of(keeper, keys[0]) == "same":  # initializing it on only some ranks would make the ranks differ
        for path in paths:
            _refuse_part(states, form, path, where)


def _refuse_part(states: StageStates, form: Form, path: str, where: str) -> None:
    """Raise if the state of the tensor `path` is incomplete: the entry `where` is missing, but others exist."""
    for (stage, keys), kinds in form.by_path.items():
        if path in kinds and path in (_get_nested(states[stage], keys) or ()):
            raise _misfit(f"has {form.where(stage, keys)} for leaf {path!r} but no {where}")


def _matches_kinds(entries: Any, kinds: Mapping[str, Kind | type]) -> bool:
    """Return whether `entries` has every path of `kinds` with the expected type or tensor metadata. Runs every step."""
    if not isinstance(entries, dict):
        return False
    found: list[Any] = list(map(entries.get, kinds))
    try:
        return [(entry.shape, entry.dtype, entry.device) for entry in found] == list(kinds.values())
    except AttributeError:  # numbers, or nothing
        return [type(entry) for entry in found] == list(kinds.values())


def _fits(entry: Any, kind: Kind | type) -> bool:
    """Return whether `entry` has the type, or the shape and dtype, that `kind` specifies.

    float32 is accepted for float16, because stages see such leaves in float32 once their `loss_scale` is removed.
    """
    if not isinstance(entry, (Tensor, Spans)) or not isinstance(kind, tuple):
        return type(entry) is kind
    shape, dtype, _ = kind
    return entry.shape == shape and entry.dtype in (dtype, wide_dtype(dtype) if has_little_range(dtype) else dtype)


def _describe_kind(kind: Any) -> str:
    if isinstance(kind, (Tensor, Spans)):
        kind = kind.shape, kind.dtype
    return f"{tuple(kind[0])} {kind[1]}" if isinstance(kind, tuple) else f"a number ({kind.__name__})"


def carry_over_absent_leaves(before: StageStates, after: StageStates, leaves: Mapping[str, Any]) -> StageStates:
    """Return the stage states `after`, with the entries of `before` for leaves that were absent from this call."""
    return tuple(
        [
            {key: _carry_over_entries(was.get(key), value, leaves) for key, value in own.items()}
            for was, own in zip(before, after, strict=True)
        ]
    )


def _carry_over_entries(before: Any, after: Any, leaves: Mapping[str, Any]) -> Any:
    if before is after or not isinstance(before, dict) or not isinstance(after, dict):
        return after
    if len(after) < len(before) and after.keys() <= leaves.keys():
        return {path: entry for path, entry in before.items() if path not in leaves} | after
    if isinstance(next(iter(after.values()), None), (Tensor, Spans)):  # a per-leaf dict with no leaf missing
        return after
    return {key: _carry_over_entries(before.get(key), value, leaves) for key, value in after.items()}


def _misfit(what: str) -> PipelineError:
    return PipelineError(
        f"the state does not match the pipeline or its input: it {what}; use a state or checkpoint of this same "
        "pipeline and model, or create a new state with pipeline.init(params)"
    )


def _entries(state: Mapping[str, Any], keys: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """Yield the keys and value of every entry in nested dicts. An empty dict counts as an entry."""
    for key, value in state.items():
        if isinstance(value, dict) and value:
            yield from _entries(value, (*keys, key))
        else:
            yield (*keys, key), value


def _get_nested(state: Any, keys: Keys) -> Any:
    for key in keys:
        state = state.get(key) if isinstance(state, dict) else None
    return state


def fill_missing_entries(first: Any, kept: Any) -> Any:
    """Merge two nested states recursively, preferring `kept` over `first` where both have a key."""
    if isinstance(kept, tuple):
        return tuple([fill_missing_entries(*each) for each in zip(first, kept, strict=True)])
    if not isinstance(kept, dict) or not isinstance(first, dict):
        return kept
    return {
        **{key: fill_missing_entries(value, kept.get(key, value)) for key, value in first.items()},
        **{key: value for key, value in kept.items() if key not in first},
    }


def _to_meta(state: Any) -> Any:
    return optree.tree_map(lambda x: torch.empty_like(x, device="meta") if isinstance(x, Tensor) else x, state)


def _move_entry(state: Any, keys: Keys, device: torch.device) -> Any:
    if not keys:
        return state.to(device) if state.is_cpu else state
    return {**state, keys[0]: _move_entry(state[keys[0]], keys[1:], device)}


def _move_to_leaf_devices(states: Any, leaves: Leaves, keys: Keys = ()) -> Any:
    """Return the stage states with each leaf's entries moved to that leaf's device."""
    if isinstance(states, tuple):
        return tuple([_move_to_leaf_devices(each, leaves) for each in states])
    if isinstance(states, dict):
        return {key: _move_to_leaf_devices(value, leaves, (*keys, key)) for key, value in states.items()}
    by_path = isinstance(states, (Tensor, Spans)) and len(keys) > 1 and keys[-1] in leaves
    return states.to(leaves[keys[-1]].device) if by_path else states
