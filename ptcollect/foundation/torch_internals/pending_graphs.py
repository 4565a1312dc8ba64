"""Finds an autograd graph that still waits for its backward pass, by the tensors that its nodes have saved."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from numbers import Number
from typing import Any

import optree
import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from ptcollect.foundation.torch_internals import count_autograd_nodes

_PLAIN_DATA = (Tensor, Number, Enum, str, torch.Size, torch.dtype, torch.device)


def has_pending_forward(params: Iterable[Tensor], since: int) -> bool:
    """Return whether a forward pass has used `params` since `count_autograd_nodes` was `since`, and awaits backward.

    It searches all Python objects for the outputs, so call it only on rare events.
    """
    if count_autograd_nodes() == since:
        return False
    try:
        roots = [node for node in _list_output_nodes() if node._sequence_nr() >= since]
        saved = {node: _list_saved(node) for node in _collect_graph(roots)}
    except AttributeError:  # this torch does not show saved tensors
        return True
    freed = {node for node, tensors in saved.items() if tensors is None}
    used = _collect_graph(freed)
    freed |= set(filter(_is_scripted, used))  # these do not show whether they have run
    freed |= {node for node in filter(_is_opaque, saved) if node._sequence_nr() < since}  # of a retained graph
    layers = {node for node in saved.keys() - freed if node._sequence_nr() >= since and _is_layer(node, saved[node])}
    ids = set(map(id, params))
    readers = {node for node in saved if _may_read(node, ids)}
    # A norm of the weights has no layer, a teacher has other parameters, and a metric builds on freed nodes.
    graphs = (_collect_graph([root]) for root in roots if root not in used)
    return bool(layers) and any(
        graph & layers and not graph & freed and (graph & readers or _hides_parameters(graph)) for graph in graphs
    )


def _list_output_nodes() -> list[Any]:
    nodes = []
    tensors = [each for each in gc.get_objects() if issubclass(type(each), Tensor)]
    with torch._C.DisableTorchFunction():
        for tensor in tensors:
            with suppress(RuntimeError):  # a view whose base has changed under no_grad
                if tensor.grad_fn is not None and not isinstance(tensor, torch._subclasses.FakeTensor):
                    nodes.append(tensor.grad_fn)
    return nodes


def _is_scripted(node: Any) -> bool:
    return type(node).__name__ == "CppFunction"


def _is_opaque(node: Any) -> bool:
    """Return whether `node` is of a custom or scripted function, which can keep tensors out of sight."""
    return isinstance(node, BackwardCFunction) or _is_scripted(node)


def _may_read(node: Any, ids: set[int]) -> bool:
    """Return whether `node` holds one of the parameters `ids`, or an object that may, as a checkpoint does."""
    if isinstance(node, BackwardCFunction):
        attributes: Any = vars(node)
        return any(id(each) in ids or not isinstance(each, _PLAIN_DATA) for each in optree.tree_leaves(attributes))
    return id(getattr(node, "variable", None)) in ids


def _hides_parameters(graph: set[Any]) -> bool:
    """Return whether `graph` has a custom function and no parameter; the function may reach some by a closure."""
    has_parameter = any(isinstance(getattr(node, "variable", None), torch.nn.Parameter) for node in graph)
    return not has_parameter and any(isinstance(node, BackwardCFunction) for node in graph)


def _is_layer(node: Any, saved: list[Any] | None) -> bool:
    """Return whether `node` combines tensors, and needs one for backward that is not a scalar."""
    if _is_opaque(node):
        return True
    return len(node.next_functions) > 1 and any(not isinstance(each, Tensor) or each.ndim for each in saved or ())


def _collect_graph(roots: Iterable[Any]) -> set[Any]:
    """Return `roots` and the nodes of all their inputs."""
    nodes = set(roots)
    stack = list(nodes)
    while stack:
        inputs = {node for node, _ in stack.pop().next_functions if node is not None} - nodes
        nodes |= inputs
        stack += inputs
    return nodes


def _list_saved(node: Any) -> list[Any] | None:
    """Return the saved tensors, or None if backward has freed them. Unpacking them would rerun a checkpoint."""
    saved = []
    try:
        for name in [name for name in dir(node) if name.startswith("_raw_saved_")]:
            entry = getattr(node, name)
            if isinstance(entry, tuple):
                saved += [each.data for each in entry if each is not None]
            elif entry is not None and entry.data is None:
                getattr(node, name.removeprefix("_raw"))  # raises if it was freed, and not if it was never needed
            elif entry is not None:
                saved.append(entry.data)
    except RuntimeError:
        return None
    return [each for each in saved if each is not None]
