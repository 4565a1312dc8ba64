"""Detect NaN and Inf in the results of reducers.

A reduction spreads such values to all ranks, so checking its result needs no extra communication.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from ptcollect.foundation.leaves.finite import all_finite


class NonFinite:
    """Records which leaves contain NaN or Inf."""

    def __init__(self) -> None:
        self._found: list[str] = []
        self._unread: list[tuple[tuple[str, ...], Tensor]] = []  # names only: `paths` may be a dict of tensors

    def look(self, paths: Collection[str], x: Tensor) -> None:
        """Check `x`, the values of the leaves `paths`, for NaN and Inf, without synchronizing with the device."""
        if x.is_cpu or x.is_meta:
            self._found += () if all_finite(x) else paths
            return
        if x.is_complex():
            x = torch.view_as_real(x.resolve_conj())
        if x.is_floating_point() and x.numel():
            values = x if x.itemsize > 1 else x.float()  # float8 has no reductions
            self._unread.append((tuple(paths), torch.linalg.vector_norm(values, torch.inf)))

    def look_at_leaves(self, tree: Mapping[str, Tensor]) -> None:
        """Check each leaf of `tree` separately for NaN and Inf."""
        for path, leaf in tree.items():
            self.look([path], leaf)

    def look_at_marks(self, marks: Mapping[str, Tensor]) -> None:
        """Queue a NaN/Inf check of `marks`: one scalar per leaf, which is finite if and only if the leaf is."""
        self._unread += [((path,), mark) for path, mark in marks.items()]

    def found(self) -> list[str]:
        """Return the paths of the leaves in which this rank found NaN or Inf.

        If a bucket was checked as a whole, all of its leaves are reported, even the finite ones.
        """
        for device in dict.fromkeys(largest.device for _, largest in self._unread):  # one host read for each
            unread = [entry for entry in self._unread if entry[1].device == device]
            values = torch.stack([largest for _, largest in unread]).cpu().tolist()
            for (paths, _), value in zip(unread, values, strict=True):
                self._found += () if math.isfinite(value) else paths
        self._unread.clear()
        return list(dict.fromkeys(self._found))
