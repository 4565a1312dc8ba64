"""NaN and infinity in what reducers give: what all ranks hear of, without asking each other."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from ptcollect.foundation.leaves.finite import all_finite


class NonFinite:
    """Notes which leaves had a number that is not finite."""

    def __init__(self) -> None:
        self._found: list[str] = []
        self._unread: list[tuple[tuple[str, ...], Tensor]] = []  # names only: `paths` may be a dict of tensors

    def look(self, paths: Collection[str], x: Tensor) -> None:
        """Look at `x`, the numbers of the leaves `paths`, without waiting for a device."""
        if x.is_cpu or x.is_meta:
            self._found += () if all_finite(x) else paths
            return
        if x.is_complex():
            x = torch.view_as_real(x.resolve_conj())
        if x.is_floating_point() and x.numel():
            values = x if x.itemsize > 1 else x.float()  # float8 has no reductions
            self._unread.append((tuple(paths), torch.linalg.vector_norm(values, torch.inf)))

    def look_at_leaves(self, tree: Mapping[str, Tensor]) -> None:
        """Look at each leaf of `tree` by itself."""
        for path, leaf in tree.items():
            self.look([path], leaf)

    def look_at_marks(self, marks: Mapping[str, Tensor]) -> None:
        """Look at scalars that are finite exactly if their leaves are."""
        self._unread += [((path,), mark) for path, mark in marks.items()]

    def found(self) -> list[str]:
        """The leaves, as far as this rank knows; others of the same bucket may be among them."""
        for device in dict.fromkeys(largest.device for _, largest in self._unread):  # one host read for each
            unread = [entry for entry in self._unread if entry[1].device == device]
            values = torch.stack([largest for _, largest in unread]).cpu().tolist()
            for (paths, _), value in zip(unread, values, strict=True):
                self._found += () if math.isfinite(value) else paths
        self._unread.clear()
        return list(dict.fromkeys(self._found))
