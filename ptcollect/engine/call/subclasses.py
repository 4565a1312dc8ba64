"""Reads the leaves of a call that are tensor subclasses without memory of their own, such as quantized weights."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.torch_internals.func import list_stored_tensors


def read_wrappers(leaves: Leaves, paths: Iterable[str]) -> Leaves:
    """Return plain tensors with the values of the wrappers among `paths`. `flatten` has stripped all other classes.

    Raises:
        TypeError: a wrapper cannot give its values.
    """
    return {path: _read_values(leaves[path], path) for path in paths if type(leaves[path]) is not Tensor}


def open_wrappers(tensors: Leaves) -> Leaves:
    """Replace each quantized weight with the tensors that it stores. A copy of its values would be rounded again."""
    opened: Leaves = {}
    for name, tensor in tensors.items():
        parts = {} if is_dtensor(tensor) else list_stored_tensors(tensor)
        if parts:
            opened |= open_wrappers({f"{name}.{key}": part for key, part in parts.items()})
        else:
            opened[name] = tensor
    return opened


def refuse_quantized(tensors: Leaves) -> None:
    """Raise a TypeError for a quantized weight. Each rank would round a result in its own way when it is written."""
    for name, tensor in tensors.items():
        is_wrapper = type(tensor) is not Tensor and not is_dtensor(tensor)
        if is_wrapper and any(part.dtype != tensor.dtype for part in list_stored_tensors(tensor).values()):
            raise TypeError(
                f"parameter {name!r} is a {type(tensor).__name__}, which cannot hold a mean exactly, so the replicas "
                "would differ; synchronize the gradients instead, or copy the weights with broadcast()"
            )


def _read_values(leaf: Tensor, path: str) -> Tensor:
    problem = f"leaf {path!r}: expected a tensor with memory, got a {type(leaf).__name__}"
    fix = "convert it to a plain tensor first, for example with .dequantize() or .to_local()"
    try:
        values = torch.empty(leaf.shape, dtype=leaf.dtype, device=leaf.device).copy_(leaf)
    except (RuntimeError, TypeError, AssertionError) as error:  # each subclass has its own way to refuse
        raise TypeError(f"{problem}, whose values cannot be copied into one; {fix}") from error
    if type(values) is not Tensor:
        raise TypeError(f"{problem}, whose copies keep its class; {fix}")
    return values
