"""Corrects the batch size of gathered TensorDicts, which unflattening only guesses from the shapes of the leaves."""

from __future__ import annotations

import sys
from typing import Any

import optree

from ptcollect.foundation.leaves.traced import split_tensors
from ptcollect.foundation.leaves.tree import NAMESPACE


def restore_batch_sizes(gathered: Any, tree: Any, *, tiled: bool) -> None:
    """Correct the ``batch_size`` of each TensorDict in `gathered`, the result of all-gathering `tree`.

    The batch dims become those that ``torch.stack`` would produce, or ``torch.cat`` if `tiled` is true.
    """
    if (tensordict := sys.modules.get("tensordict")) is None:
        return
    is_batch = tensordict.is_tensor_collection
    nodes = [optree.tree_leaves(each, is_batch, none_is_leaf=True, namespace=NAMESPACE) for each in (gathered, tree)]
    for result, own in zip(*nodes, strict=True):
        if is_batch(result) and not _has_lazy_stack(result) and (tensors := split_tensors(result)[0]):
            restore_batch_sizes(dict(result.items()), dict(own.items()), tiled=tiled)
            names = own.names if tiled else [None, *own.names]
            result.names, result.batch_size = None, tensors[0].shape[: len(names)]
            if any(names):
                result.names = names


def _has_lazy_stack(batch: Any) -> bool:
    """Return whether `batch` contains a ``LazyStackedTensorDict``.

    A lazy stack keeps its stack dim before the rank dim, and its batch size cannot be set.
    """
    kind = sys.modules["tensordict"].LazyStackedTensorDict
    nodes = optree.tree_leaves(batch, lambda node: isinstance(node, kind), namespace=NAMESPACE)
    return any(isinstance(node, kind) for node in nodes)
