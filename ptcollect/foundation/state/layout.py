"""State is data: nested dicts with string keys, keyed by stage name at the top, flat by parameter path below.

A pipeline's state is ``{"step": int, stage: {...}, ...}``; where a stage occurs twice the later one, reading from the
left, gets the suffix ``_1``. Names are for the door: inside, what stages keep is a tuple, from the left.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal, Protocol, TypeAlias

State: TypeAlias = dict[str, Any]
"""``{"step": int, stage name: {...}}``: strings, tensors and ints only, so that ``weights_only=True`` loads it."""

StageStates: TypeAlias = "tuple[dict[str, Any], ...]"
"""What the stages of a pipeline keep, from the left."""


Merge: TypeAlias = Literal["same", "sum", "new", "copy"]
"""What an entry of a stage's state is on other ranks, and becomes where there are more or fewer of them:

* ``"same"``: it is the same on all ranks, so a checkpoint has it once;
* ``"sum"``: it is each rank's own and adds up; the mean over ranks stays what it was;
* ``"new"``: it is each rank's own and belongs to so many ranks; it begins again;
* ``"copy"``: it is each rank's own; those that stay keep theirs, and new ranks begin with another's.
"""


class Keeper(Protocol):
    """What must be known of a stage that keeps state."""

    @property
    def merges(self) -> Mapping[str, Merge]:
        """By entry; those that are not there are ``"copy"``."""

    @property
    def works_on(self) -> str:
        """``"parameters"`` where it begins from those that a step begins with."""

    def list_state_options(self, step: int) -> Mapping[str, int | str]:
        """Return the options that give its state its meaning."""

    def opened(self, own: State) -> State:
        """What it keeps, in numbers that can be added up."""

    def closed(self, own: State) -> State:
        """Undo `opened`."""

    def migrate(self, saved: State, expected: State) -> State:
        """Return what an earlier release saved for this stage, in today's layout."""


Keepers: TypeAlias = "Mapping[str, Keeper]"
"""Key in the state -> the stage that keeps what is there."""


def merge_of(stage: Keeper, entry: str) -> Merge:
    """What becomes of an entry of the stage's state on more or fewer ranks."""
    return stage.merges.get(entry, "copy")


def numbered(names: Sequence[str]) -> list[str]:
    """State keys for stages called `names`, in order.

    >>> numbered(["momentum", "error_feedback", "momentum"])
    ['momentum', 'error_feedback', 'momentum_1']
    """
    seen: Counter[str] = Counter()
    keys = []
    for name in names:
        keys.append(f"{name}_{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return keys


def named(names: Sequence[str], kept: StageStates) -> State:
    """What stages called `names` keep, under the keys that users see."""
    return dict(zip(numbered(names), kept, strict=True))


def unnamed(names: Sequence[str], state: State) -> StageStates:
    """Undo `named`."""
    return tuple([state[key] for key in numbered(names)])


def nest_entries(flat: Mapping[tuple[str, ...], Any]) -> State:
    """Return nested dicts that hold each value of `flat` under its sequence of keys."""
    state: State = {}
    for (*parents, last), value in flat.items():
        functools.reduce(lambda inner, key: inner.setdefault(key, {}), parents, state)[last] = value
    return state


def rename_leaves(state: State, names: Mapping[str, str | None]) -> State:
    """Return a rank state with the entries of some leaves under new paths; None drops them.

    >>> rename_leaves({"a": {"residual": {"w": 1, "b": 2}}}, {"w": "v", "b": None})
    {'a': {'residual': {'v': 1}}}
    """

    def rename(entry: Any, depth: int) -> Any:
        if not isinstance(entry, dict):
            return entry
        is_by_path = depth >= 2 and not any(isinstance(value, dict) for value in entry.values())
        items = ((names.get(key, key) if is_by_path else key, value) for key, value in entry.items())
        return {key: rename(value, depth + 1) for key, value in items if key is not None}

    renamed: State = rename(state, 0)
    return renamed


def restore_leaves(state: State, earlier: State, paths: Collection[str]) -> State:
    """Return a rank state with the entries of the leaves `paths` from `earlier`, where that has them.

    >>> earlier = {"a": {"residual": {"w": 0, "b": 0}}}
    >>> restore_leaves({"a": {"residual": {"w": 1, "b": 2}}}, earlier, ["b"])
    {'a': {'residual': {'w': 1, 'b': 0}}}
    """

    def restore(entry: Any, before: Any, depth: int) -> Any:
        if not isinstance(entry, dict) or not isinstance(before, dict):
            return entry
        if depth >= 2 and not any(isinstance(value, dict) for value in entry.values()):
            return entry | {path: before[path] for path in paths if path in entry and path in before}
        return {key: restore(value, before.get(key), depth + 1) for key, value in entry.items()}

    restored: State = restore(state, earlier, 0)
    return restored


def updated(kept: Any, after: Any, paths: Collection[str]) -> Any:
    """`kept` with what `after`, which may lack leaves that joined since, has for the leaves `paths`.

    >>> updated(
    ...     {"residual": {"w": 1, "b": 2, "new": 0}},
    ...     {"residual": {"w": 3, "b": 4}},
    ...     ["b"],
    ... )
    {'residual': {'w': 1, 'b': 4, 'new': 0}}
    """
    if isinstance(kept, tuple):
        return tuple([updated(*each, paths) for each in zip(kept, after, strict=True)])
    if not isinstance(kept, dict):
        return kept
    return {
        key: after[key] if key in paths else updated(value, after.get(key, value), paths) for key, value in kept.items()
    }


def merged(kept: Any, after: Sequence[tuple[Collection[str], Any]]) -> Any:
    """What `kept` became where different leaves were treated apart: the paths of each part, and its state afterwards.

    What is kept for a leaf is taken from its own part; all the rest from the first in which it changed.

    >>> w = {"residual": {"w": 1, "b": 9}, "piece": 1}
    >>> b = {"residual": {"w": 9, "b": 2}, "piece": 1}
    >>> merged({"residual": {"w": 0, "b": 0}, "piece": 0}, [(["w"], w), (["b"], b)])
    {'residual': {'w': 1, 'b': 2}, 'piece': 1}
    """
    changed = [(paths, new) for paths, new in after if new is not kept]
    if isinstance(kept, dict) and changed:
        out, owners = {}, {path: new for paths, new in reversed(changed) for path in paths if path in new}
        for key, value in kept.items():
            if key in owners and not isinstance(value, (dict, tuple)):
                out[key] = owners[key][key]
            else:
                having = [(paths, new[key]) for paths, new in changed if key in new]
                own = [] if isinstance(value, dict) else [part for part in having if key in part[0]]
                out[key] = merged(value, own or having)
        return out
    if isinstance(kept, tuple) and changed:
        return tuple([merged(value, [(paths, new[i]) for paths, new in changed]) for i, value in enumerate(kept)])
    return changed[0][1] if changed else kept
