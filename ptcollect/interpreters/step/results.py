"""Converts reducer outputs, which are views of buckets, into ordinary tensors that are safe to modify and keep."""

from __future__ import annotations

from torch import Tensor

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
