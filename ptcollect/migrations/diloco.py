"""Convert DiLoCo states from version 0 of the checkpoint format to the current layout.

Version 0 assigned leaves to model fragments round-robin, and kept one outer optimizer state per fragment, with tensors
keyed by index. It took the outer step when a fragment was sent, instead of when the fragment was applied.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import optree
import torch

from ptcollect.foundation.leaves.tree import Leaves, sorted_paths
from ptcollect.foundation.state.by_leaf import _by_leaf, _convert_to_dicts, _is_data
from ptcollect.foundation.state.fit import fill_missing_entries
from ptcollect.foundation.state.layout import State

STEPPED = -2
"""In ``state["sent"]``: the anchor has taken its outer step already, and the parameters have yet to merge with it."""


def migrate_diloco(saved: State, init: Callable[[Leaves], Any], fragments: int) -> State:
    """Convert a saved state of `diloco` or `streaming_diloco` to the current layout; `init` is its optimizer's."""
    prefix = "own_" if "own_anchor" in saved else ""
    anchor, optimizer = saved.get(f"{prefix}anchor"), saved.get(f"{prefix}outer")
    if not isinstance(anchor, dict) or not isinstance(optimizer, dict):
        return saved
    if optimizer:
        per_fragment = optimizer.keys() <= set(map(str, range(fragments))) and isinstance(optimizer.get("0"), dict)
    else:  # torch.distributed.checkpoint drops the empty dicts of an optimizer without state
        per_fragment = f"{prefix}arrived" in saved or (fragments > 1 and "fragment" not in saved)
    if not per_fragment:
        is_current = all(isinstance(entry, dict) and _is_by_leaf(entry, anchor) for entry in optimizer.values())
        return saved if is_current else {**saved, f"{prefix}outer": _migrate_outer(init, optimizer, anchor)}
    state, paths = {**saved, f"{prefix}outer": {}}, sorted_paths(anchor)
    for fragment in range(min(fragments, len(paths))):
        params = {path: anchor[path] for path in paths[fragment::fragments]}
        migrated = _migrate_outer(init, optimizer.get(str(fragment), {}), params)
        state[f"{prefix}outer"] = fill_missing_entries(state[f"{prefix}outer"], migrated)
    if fragments > 1:
        state["fragment"] = {path: index % fragments for index, path in enumerate(paths)}
    if state.pop(f"{prefix}arrived", None) is not None:  # it always equalled the anchor
        state["sent"] = dict.fromkeys(anchor, STEPPED)
        state[f"{prefix}sending"] = {path: torch.zeros_like(leaf) for path, leaf in anchor.items()}
    return state


def _is_by_leaf(entry: State, anchor: Leaves) -> bool:
    return all(_is_by_leaf(value, anchor) if isinstance(value, dict) else key in anchor for key, value in entry.items())


def _migrate_outer(init: Callable[[Leaves], Any], saved: State, params: Leaves) -> State:
    """Convert the outer optimizer's `saved` state from checkpoint format 0 to entries keyed by leaf path.

    If an optimizer's state was not a dict, format 0 stored its tensors by index.
    """
    initial = init(dict(params))
    if _is_data(initial):
        return _by_leaf(saved, params)
    structure = optree.tree_structure(initial, namespace="torchopt")
    keys = [str(index) for index in range(structure.num_leaves)]
    if saved.keys() != set(keys):
        return saved  # another optimizer's state, which the check that follows reports
    return _by_leaf(_convert_to_dicts(structure.unflatten(saved[key] for key in keys)), params)
