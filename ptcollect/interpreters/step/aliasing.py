"""Finds leaves that share memory, which must be neither donated together nor returned as results."""

from __future__ import annotations

import operator

from torch import Tensor

from ptcollect.foundation.leaves.dtypes import fresh_copy
from ptcollect.foundation.leaves.tree import Leaves


def have_disjoint_memory(leaves: Leaves) -> bool:
    """Return whether no two leaves share memory, so that a donated one can be overwritten while another is read."""
    tensors = leaves.values()
    count_bytes = operator.attrgetter("nbytes") if all(map(Tensor.is_contiguous, tensors)) else _count_spanned_bytes
    extents = sorted(zip(map(Tensor.data_ptr, tensors), map(count_bytes, tensors), strict=True))
    return all(map(operator.le, [start + size for start, size in extents], [start for start, _ in extents[1:]]))


def _count_spanned_bytes(leaf: Tensor) -> int:
    """Return the number of bytes from the start of the leaf's first element to the end of its last."""
    if leaf.is_contiguous():
        return leaf.nbytes
    last = sum((size - 1) * stride for size, stride in zip(leaf.shape, leaf.stride(), strict=True))
    return (last + 1) * leaf.dtype.itemsize


def copy_aliased_leaves(out: Leaves, inputs: Leaves) -> Leaves:
    """Return `out`, with a copy in place of each leaf that shares storage with an input."""
    input_storages = {_identify_storage(leaf) for leaf in inputs.values()}
    return {path: fresh_copy(leaf) if _identify_storage(leaf) in input_storages else leaf for path, leaf in out.items()}


def _identify_storage(leaf: Tensor) -> int:
    storage = leaf.untyped_storage()
    return id(storage) if leaf.is_meta else storage.data_ptr()  # in a plan every address is 0
