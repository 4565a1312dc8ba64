"""The layout of pipeline state: nested dicts with string keys, by stage name at the top and by leaf path below.

A pipeline's state is ``{"step": int, stage: {...}, ...}``; where a stage occurs twice the later one, reading from the
left, gets the suffix ``_1``. Only the public API uses the names. Internally, the states are a tuple in stage order.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal, Protocol, TypeAlias

State: TypeAlias = dict[str, Any]
"""``{"step": int, stage name: {...}}``: strings, tensors and ints only, so that ``weights_only=True`` loads it."""

StageStates: TypeAlias = "tuple[dict[str, Any], ...]"
"""The states of a pipeline's stages, in stage order."""


Merge: TypeAlias = Literal["same", "sum", "new", "copy"]
"""How an entry of a stage's state differs between ranks, and how it is merged when the world size changes:

* ``"same"``: it is the same on all ranks, so a checkpoint has it once;
* ``"sum"``: it is per-rank and additive; its mean over the ranks is preserved;
* ``"new"``: it is per-rank and specific to the world size; it is reinitialized;
* ``"copy"``: it is per-rank; remaining ranks keep their value, and new ranks copy another rank's.
"""


class Keeper(Protocol):
    """The interface of a stateful stage that state validation and checkpointing rely on."""

    @property
    def merges(self) -> Mapping[str, Merge]:
        """The `Merge` rule of each state entry for a change of the world size. The default is ``"copy"``."""

    @property
    def works_on(self) -> str:
        """The kind of tree that the stage takes; ``"parameters"`` if its state starts from the pre-step parameters."""

    def list_state_options(self, step: int) -> Mapping[str, int | str]:
        """Return the stage's options that must be unchanged for its saved state to be valid."""

    def opened(self, own: State) -> State:
        """Decode the stage's state `own` into values that can be summed across ranks."""

    def closed(self, own: State) -> State:
        """Encode the stage's state back into its stored form; the inverse of `opened`."""

    def migrate(self, saved: State, expected: State) -> State:
        """Convert the state that an earlier release saved for this stage to the current layout."""


Keepers: TypeAlias = "Mapping[str, Keeper]"
"""Key in the state -> the stage that owns that entry."""


def merge_of(stage: Keeper, entry: str) -> Merge:
    """Return the rule by which a stage's state `entry` is merged when the world size changes."""
    return stage.merges.get(entry, "copy")


def make_state_keys(names: Sequence[str]) -> list[str]:
    """Return a unique state key for each of the stage `names`, by adding a numeric suffix to repeated names.

    >>> make_state_keys(["momentum", "error_feedback", "momentum"])
    ['momentum', 'error_feedback', 'momentum_1']
    """
    seen: Counter[str] = Counter()
    keys = []
    for name in names:
        keys.append(f"{name}_{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return keys


def key_stage_states(names: Sequence[str], kept: StageStates) -> State:
    """Convert the tuple of stage states `kept` to a dict with keys derived from the stage `names`."""
    return dict(zip(make_state_keys(names), kept, strict=True))


def order_stage_states(names: Sequence[str], state: State) -> StageStates:
    """Return the stages' entries of `state` as a tuple, in the order of the stage `names`."""
    return tuple([state[key] for key in make_state_keys(names)])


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
    """Return `state` with the entries for the tensors `paths` rolled back to their values in `earlier`.

    Entries that `earlier` lacks are unchanged.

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


def update_leaf_entries(kept: Any, after: Any, paths: Collection[str]) -> Any:
    """Return the state `kept` with the entries for the tensors `paths` replaced by their values in `after`.

    `after` need not have entries for tensors that were added to `kept` later.

    >>> update_leaf_entries(
    ...     {"residual": {"w": 1, "b": 2, "new": 0}},
    ...     {"residual": {"w": 3, "b": 4}},
    ...     ["b"],
    ... )
    {'residual': {'w': 1, 'b': 4, 'new': 0}}
    """
    if isinstance(kept, tuple):
        return tuple([update_leaf_entries(*each, paths) for each in zip(kept, after, strict=True)])
    if not isinstance(kept, dict):
        return kept
    return {
        key: after[key] if key in paths else update_leaf_entries(value, after.get(key, value), paths)
        for key, value in kept.items()
    }


def split_stage_states(stage_states: StageStates, parts: Sequence[Collection[str]]) -> list[StageStates]:
    """Return the states of built-in stages once for each of `parts`, with only that part's leaves in their dicts.

    >>> split_stage_states(({"residual": {"w": 1, "b": 2}, "piece": 0},), [["b"]])
    [({'residual': {'b': 2}, 'piece': 0},)]
    """
    states_by_part: list[StageStates] = [()] * len(parts)
    for stage_state in stage_states:
        by_path = {key: entry for key, entry in stage_state.items() if _is_by_path(entry)}
        for i, paths in enumerate(parts):
            selected = {**stage_state}
            for key, entry in by_path.items():
                selected[key] = {path: entry[path] for path in paths if path in entry}
            states_by_part[i] += (selected,)
    return states_by_part


def _is_by_path(entry: Any) -> bool:
    """Return whether an entry of a built-in stage's state is a dict by leaf path. Its other dicts hold only dicts."""
    return isinstance(entry, dict) and not isinstance(next(iter(entry.values()), None), dict)


def merge_partition_states(kept: Any, after: Sequence[tuple[Collection[str], Any]]) -> Any:
    """Merge the states that result from running a pipeline separately on several groups of tensors.

    `kept` is the state before those calls, and `after` has one ``(paths, new state)`` pair per group. A tensor's
    entries come from the group that contains the tensor. Any other entry comes from the first group that changed it.

    >>> w = {"residual": {"w": 1, "b": 9}, "piece": 1}
    >>> b = {"residual": {"w": 9, "b": 2}, "piece": 1}
    >>> merge_partition_states(
    ...     {"residual": {"w": 0, "b": 0}, "piece": 0}, [(["w"], w), (["b"], b)]
    ... )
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
                out[key] = merge_partition_states(value, own or having)
        for _, new in changed:
            if len(new) > len(kept):  # a custom transform has added leaves
                out |= {key: value for key, value in new.items() if key not in out}
        return out
    if isinstance(kept, tuple) and changed:
        return tuple(
            [merge_partition_states(value, [(paths, new[i]) for paths, new in changed]) for i, value in enumerate(kept)]
        )
    return changed[0][1] if changed else kept
