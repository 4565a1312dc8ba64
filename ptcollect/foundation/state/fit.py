"""Whether what stages keep fits the leaves of a call, and what becomes of leaves that are new to it.

What fits is what the stages would begin with for these leaves: the same entries, shapes and dtypes. So no stage has to
check its state, or to begin in the middle of a run.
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
from ptcollect.foundation.state.migrations import migrate_stages
from ptcollect.foundation.state.spans import Spans

Kind: TypeAlias = "tuple[torch.Size, torch.dtype, torch.device]"
"""Of a tensor."""
Keys: TypeAlias = "tuple[str, ...]"


def has_start(state: State, keepers: Keepers) -> bool:
    """Whether a stage keeps something of the parameters as they are before a step, which no later call can give."""
    return any(
        stage.works_on == "parameters" and any(isinstance(entry, dict) for entry in state[key].values())
        for key, stage in keepers.items()
    )


@dataclass(frozen=True)
class Form:
    """Where stages keep what, for certain leaves."""

    keepers: Keepers
    """The stages, by what users call their states."""
    by_path: Mapping[tuple[int, Keys], Mapping[str, Kind | type]]
    """Stage and keys of a dict by path -> what it holds for each of the leaves: a tensor on its device, or a number."""
    others: Mapping[tuple[int, Keys], type | str]
    """Stage and keys of anything else -> its type; or its text, which says what the state was made for."""
    devices: Mapping[tuple[int, Keys], torch.device]
    """Those of `others` that are tensors and belong on an accelerator -> that device."""
    layout: StageStates
    """The initial state, as meta tensors."""

    @staticmethod
    def of(first: StageStates, keepers: Keepers, devices: Mapping[str, torch.device]) -> Form:
        """The form of `first`, what stages begin with for leaves on `devices`, by path."""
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
        """Return whether `kept` needs no change; asked at every step."""
        for (stage, keys), needed in self.others.items():
            found = _at(kept[stage], keys)
            fits = found == needed if isinstance(needed, str) else isinstance(found, needed)
            if not fits:
                return False
        if any(_at(kept[stage], keys).is_cpu for stage, keys in self.devices):
            return False
        return all(_same(_at(kept[stage], keys), kinds) for (stage, keys), kinds in self.by_path.items())

    def where(self, stage: int, keys: Keys) -> str:
        """How users find an entry."""
        return ".".join((list(self.keepers)[stage], *keys))


def fitted(
    kept: StageStates, form: Form, leaves: Leaves, begin: Callable[[Leaves], StageStates], *, start: bool
) -> StageStates:
    """`kept` migrated, with what is new to it begun, on the devices of `leaves`.

    Args:
        kept: what the stages keep; left unchanged.
        form: that of the first state for `leaves`.
        leaves: the leaves that are to come.
        begin: makes the first state of leaves.
        start: whether `leaves` are parameters as they are before a step.

    Raises:
        PipelineError: an entry is missing, or is not what its leaf needs.
    """
    if form.matches(kept):
        return kept
    kept = migrate_stages(kept, form.keepers, form.layout, leaves)
    for (stage, keys), needed in form.others.items():
        found = _at(kept[stage], keys)
        if isinstance(needed, str) and isinstance(found, str) and found != needed:
            raise _misfit(f"was made for {found}, and this is {needed}")
        if not isinstance(found, str if isinstance(needed, str) else needed):
            raise _misfit(f"has no {form.where(stage, keys)}")
    for (stage, keys), device in form.devices.items():
        kept = (*kept[:stage], _move_entry(kept[stage], keys, device), *kept[stage + 1 :])
    odd = [(stage, keys) for (stage, keys), kinds in form.by_path.items() if not _same(_at(kept[stage], keys), kinds)]
    if not odd:
        return kept
    new: set[str] = set()
    for stage, keys in odd:
        entries, kinds, where = _at(kept[stage], keys), form.by_path[stage, keys], form.where(stage, keys)
        if not isinstance(entries, dict):
            raise _misfit(f"has no {where}")
        missing = [path for path in kinds if entries.get(path) is None]
        for path in kinds.keys() - missing:
            entry = entries[path]
            if not _fits(entry, kinds[path]):
                has = _shown(entry if isinstance(entry, (Tensor, Spans)) else type(entry))
                raise _misfit(f"has {has} as {where} of leaf {path!r}, which needs {_shown(kinds[path])}")
        keeper = list(form.keepers.values())[stage]
        if missing and keeper.works_on == "parameters" and not start:
            raise PipelineError(
                f"{where} begins from the parameters as they are before a step, and has none for {missing[0]!r}, which "
                "may have changed by now; where parameters join, write before the next step\n"
                "    state = pipeline.init(module, state)"
            )
        if merge_of(keeper, keys[0]) == "same":  # begun on one rank and not on the others, it would be another one
            for path in missing:
                _refuse_part(kept, form, path, where)
        new.update(missing)
    kept = _moved(kept, leaves)
    return joined(begin({path: leaf for path, leaf in leaves.items() if path in new}), kept) if new else kept


def _refuse_part(kept: StageStates, form: Form, path: str, where: str) -> None:
    """Raise if `kept` has something for a leaf that has nothing at `where`."""
    for (stage, keys), kinds in form.by_path.items():
        if path in kinds and path in (_at(kept[stage], keys) or ()):
            raise _misfit(f"has a {form.where(stage, keys)} for leaf {path!r} and no {where}")


def _same(entries: Any, kinds: Mapping[str, Kind | type]) -> bool:
    """Whether all of `kinds` are there; asked at every step."""
    if not isinstance(entries, dict):
        return False
    found: list[Any] = list(map(entries.get, kinds))
    try:
        return [(entry.shape, entry.dtype, entry.device) for entry in found] == list(kinds.values())
    except AttributeError:  # numbers, or nothing
        return [type(entry) for entry in found] == list(kinds.values())


def _fits(entry: Any, kind: Kind | type) -> bool:
    """Whether `entry` is of that kind, or float32 for float16, as stages see leaves without their `loss_scale`."""
    if not isinstance(entry, (Tensor, Spans)) or not isinstance(kind, tuple):
        return type(entry) is kind
    shape, dtype, _ = kind
    return entry.shape == shape and entry.dtype in (dtype, wide_dtype(dtype) if has_little_range(dtype) else dtype)


def _shown(kind: Any) -> str:
    if isinstance(kind, (Tensor, Spans)):
        kind = kind.shape, kind.dtype
    return f"{tuple(kind[0])} {kind[1]}" if isinstance(kind, tuple) else f"a number ({kind.__name__})"


def remembered(before: StageStates, after: StageStates, leaves: Mapping[str, Any]) -> StageStates:
    """`after` with what `before` has for leaves that were away in this call."""
    return tuple(
        [
            {key: _remembered(was.get(key), value, leaves) for key, value in own.items()}
            for was, own in zip(before, after, strict=True)
        ]
    )


def _remembered(before: Any, after: Any, leaves: Mapping[str, Any]) -> Any:
    if before is after or not isinstance(before, dict) or not isinstance(after, dict):
        return after
    if len(after) < len(before) and after.keys() <= leaves.keys():
        return {path: entry for path, entry in before.items() if path not in leaves} | after
    if isinstance(next(iter(after.values()), None), (Tensor, Spans)):  # by path, and all are there
        return after
    return {key: _remembered(before.get(key), value, leaves) for key, value in after.items()}


def _misfit(what: str) -> PipelineError:
    return PipelineError(
        f"the state does not fit: it {what}; go on with a state of this pipeline and these parameters, as it was "
        "returned, or begin again with pipeline.init(params)"
    )


def _entries(state: Mapping[str, Any], keys: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """All that is in nested dicts; an empty one is an entry."""
    for key, value in state.items():
        if isinstance(value, dict) and value:
            yield from _entries(value, (*keys, key))
        else:
            yield (*keys, key), value


def _at(state: Any, keys: Keys) -> Any:
    for key in keys:
        state = state.get(key) if isinstance(state, dict) else None
    return state


def joined(first: Any, kept: Any) -> Any:
    """Both, `kept` where there are two of one name."""
    if isinstance(kept, tuple):
        return tuple([joined(*each) for each in zip(first, kept, strict=True)])
    if not isinstance(kept, dict) or not isinstance(first, dict):
        return kept
    return {
        **{key: joined(value, kept.get(key, value)) for key, value in first.items()},
        **{key: value for key, value in kept.items() if key not in first},
    }


def _to_meta(state: Any) -> Any:
    return optree.tree_map(lambda x: torch.empty_like(x, device="meta") if isinstance(x, Tensor) else x, state)


def _move_entry(state: Any, keys: Keys, device: torch.device) -> Any:
    if not keys:
        return state.to(device) if state.is_cpu else state
    return {**state, keys[0]: _move_entry(state[keys[0]], keys[1:], device)}


def _moved(kept: Any, leaves: Leaves, keys: Keys = ()) -> Any:
    """`kept` with the entries of each leaf on its device."""
    if isinstance(kept, tuple):
        return tuple([_moved(each, leaves) for each in kept])
    if isinstance(kept, dict):
        return {key: _moved(value, leaves, (*keys, key)) for key, value in kept.items()}
    by_path = isinstance(kept, (Tensor, Spans)) and len(keys) > 1 and keys[-1] in leaves
    return kept.to(leaves[keys[-1]].device) if by_path else kept
