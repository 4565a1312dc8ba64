"""Keep overflows detectable when custom code, such as ``sign()``, turns NaN or Inf into finite values.

Affected leaves are filled with NaN afterwards, without a device sync. See invariant (law) 12 in docs/design.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from functools import partial

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtypes import match_strides, select_floating, wide_dtype
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.leaves.traced import inspect_values, split_tensors
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.state.layout import State
from ptcollect.foundation.torch_internals import find_largest_each
from ptcollect.foundation.torch_internals.func import in_transform


def mark_leaves(tree: Leaves, *, skips_finite: bool = True) -> Leaves:
    """Return a *mark* for each floating-point leaf: a scalar that is finite exactly if the leaf is.

    With `skips_finite`, finite CPU leaves are omitted.
    """
    is_finite = partial(inspect_values, all_finite) if in_transform() else all_finite
    leaves = {
        path: leaf.detach() if leaf.itemsize > 1 else leaf.detach().float()  # float8 has no reductions
        for path, leaf in select_floating(tree).items()
        if not (skips_finite and leaf.is_cpu and is_finite(leaf)) and leaf.numel() and not leaf.is_meta
    }
    if in_transform() or not leaves:
        return {path: torch.linalg.vector_norm(leaf, torch.inf) for path, leaf in leaves.items()}
    return dict(zip(leaves, find_largest_each(list(leaves.values())), strict=True))


def keep_stored_marks(marks: Leaves, before: State, after: State) -> Leaves:
    """Keep the NaN/Inf indicators of a stage's input only if the stage wrote NaN or Inf to its state.

    `marks` has one scalar per input leaf, which is non-finite if the leaf is. `before` and `after` are the stage's old
    and new states. If all new state tensors are finite, the result is empty or all zeros.
    """
    unchanged = set(map(id, split_tensors(before)[0]))
    written = mark_leaves({str(id(x)): x for x in split_tensors(after)[0] if id(x) not in unchanged})
    if not written:
        return {}
    device = next(iter(marks.values())).device
    is_finite = torch.stack([mark.to(device) for mark in written.values()]).isfinite().all()
    return {path: mark.to(device).masked_fill(is_finite, 0) for path, mark in marks.items()}


def restore_nan(tree: Leaves, marks: Mapping[str, Tensor]) -> Leaves:
    """Fill with NaN each leaf that is finite now although `marks` shows that it contained NaN or Inf earlier.

    A leaf that still has NaN or Inf keeps its values, so a mask of infinities passes unchanged.
    """
    current_marks = mark_leaves({path: tree[path] for path in marks if path in tree}, skips_finite=False)
    by_device = defaultdict[torch.device, list[str]](list)
    for path, mark in current_marks.items():
        by_device[mark.device].append(path)
    restored: Leaves = {}
    for device, paths in by_device.items():
        before, after = (torch.stack([each[path].to(device) for path in paths]) for each in (marks, current_marks))
        factors = torch.where(after.isfinite() & ~before.isfinite(), torch.nan, 1.0)
        restored |= {path: _multiply(tree[path], factor) for path, factor in zip(paths, factors.unbind(), strict=True)}
    return {**tree, **restored} if restored else tree


def _multiply(leaf: Tensor, factor: Tensor) -> Tensor:
    values = leaf if leaf.itemsize > 1 else leaf.to(wide_dtype(leaf.dtype))
    return match_strides((values * factor).to(leaf.dtype), leaf)
