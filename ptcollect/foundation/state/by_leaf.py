"""Converts the state of a functional optimizer to plain dicts with an entry for each leaf, and back."""

from __future__ import annotations

import functools
from collections.abc import Collection, Sequence
from typing import Any

import optree
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.state.layout import State, nest_entries


def _by_leaf(state: State, paths: Collection[str]) -> State:
    """Key an optimizer's state by leaf path, repeating shared values such as the step count for each path.

    >>> _by_leaf({"count": 3, "momentum": {"a": 0.5, "b": 0.1}}, ["a", "b"])
    {'count': {'a': 3, 'b': 3}, 'momentum': {'a': 0.5, 'b': 0.1}}
    """
    if _is_by_path(state, paths):
        return state
    if _is_by_position(state, paths):
        return {path: state[f"[{i}]"] for i, path in enumerate(sorted(paths))}
    return {
        key: _by_leaf(value, paths) if isinstance(value, dict) else dict.fromkeys(paths, value)
        for key, value in state.items()
    }


def _select_leaf_states(state: State, like: State, paths: Sequence[str]) -> State:
    """Rebuild the optimizer state for `paths`, structured as `like`, from the entries of `_by_leaf`."""
    if _is_by_path(like, paths):
        return {path: state[path] for path in like}
    if _is_by_position(like, paths):
        return {f"[{i}]": state[path] for i, path in enumerate(sorted(paths))}
    return {
        key: _select_leaf_states(state[key], value, paths)
        if isinstance(value, dict)
        else max((state[key][path] for path in paths), key=_steps)
        for key, value in like.items()
    }


def _steps(count: Any) -> float:
    """Return an optimizer's step counter as a float, or 0 if `count` is not a scalar.

    This is the key for selecting the highest of the per-leaf counters, which differ if some leaves were added later.
    """
    return float(count) if not isinstance(count, Tensor) or count.numel() == 1 else 0.0


def _is_by_path(state: State, paths: Collection[str]) -> bool:
    return state.keys() <= set(paths) and not any(isinstance(value, dict) for value in state.values())


def _is_by_position(state: State, paths: Collection[str]) -> bool:
    """Return whether `state` has one tensor per leaf, indexed in sorted path order, as torchopt's lists are."""
    return state.keys() == {f"[{i}]" for i in range(len(paths))} and all(isinstance(x, Tensor) for x in state.values())


def _convert_to_dicts(state: Any) -> State:
    """Convert an optimizer's state to nested dicts keyed by field name; a state made of dicts keeps its structure."""
    if _is_data(state):
        return dict(state)
    leaves = optree.tree_leaves(state, namespace="torchopt")
    item = next((leaf for leaf in leaves if not isinstance(leaf, (Tensor, int, float, bool))), None)
    if item is not None:
        raise PipelineError(
            f"outer: the optimizer keeps a {type(item).__name__} in its state, which cannot be saved in a "
            "checkpoint; expected tensors and numbers"
        )
    return nest_entries(dict(zip(_list_key_paths(state), leaves, strict=True)))


def _list_key_paths(state: Any) -> list[tuple[str, ...]]:
    """Return the key path of each value in an optimizer's state, made of field names, indices and leaf paths."""
    spec = optree.tree_structure(state, namespace="torchopt")
    return [tuple(getattr(entry, "field", None) or _name(entry.entry) for entry in path) for path in spec.accessors()]


def _name(entry: Any) -> str:
    """Return the dict key for a pytree entry; an index becomes ``[i]``, which cannot clash with a leaf's name."""
    return f"[{entry}]" if isinstance(entry, int) else str(entry)


def _restore_structure(state: State, like: Any) -> Any:
    """Convert nested dicts back to an optimizer state with the structure of `like`."""
    if _is_data(like):
        return state
    structure = optree.tree_structure(like, namespace="torchopt")
    return optree.tree_unflatten(
        structure, [functools.reduce(dict.__getitem__, at, state) for at in _list_key_paths(like)]
    )


def _is_data(state: Any) -> bool:
    if isinstance(state, dict):
        return all(isinstance(key, str) and _is_data(value) for key, value in state.items())
    return isinstance(state, (Tensor, int, float, bool))
