"""Keeps the results of a call from sharing memory with its inputs, with each other and with their buckets."""

from __future__ import annotations

import operator

from torch import Tensor

from ptcollect.foundation.leaves.dtypes import fresh_copy
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals import list_views


def separate_results(outputs: Leaves, inputs: Leaves) -> Leaves:
    """Return `outputs` without views, and with scalars in their own storage. Donated `inputs` stay the same objects.

    Autograd rejects in-place writes to a view that was made under ``no_grad``, and a loss that is kept for a plot would
    keep its whole bucket alive.
    """
    # Unlike detach(), .data has its own version counter, so writing to one leaf does not invalidate the others.
    separate = {path: outputs[path].data for path in list_views(outputs)}
    sizes = list(map(Tensor.numel, outputs.values()))
    if 1 in sizes and max(sizes) > 1:
        separate |= {path: outputs[path].clone() for path, size in zip(outputs, sizes, strict=True) if size == 1}
    if not separate:
        return outputs
    return outputs | {path: leaf for path, leaf in separate.items() if outputs[path] is not inputs.get(path)}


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
