"""Finds an autograd graph that still waits for its backward pass, by the tensors that its nodes have saved."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from ptcollect.foundation.torch_internals import count_autograd_nodes

_RAW = "_raw_saved_"


def has_pending_forward(since: int) -> bool:
    """Return whether a forward pass has run since `count_autograd_nodes` was `since`, and its backward pass has not.

    It searches all Python objects for the outputs, so call it only on rare events.
    """
    if count_autograd_nodes() == since:
        return False
    try:
        return any(_is_pending(node) for node in _list_output_nodes() if node._sequence_nr() >= since)
    except AttributeError:  # this torch does not show saved tensors
        return True


def _list_output_nodes() -> list[Any]:
    nodes = []
    tensors = [each for each in gc.get_objects() if issubclass(type(each), Tensor)]
    with torch._C.DisableTorchFunction():
        for tensor in tensors:
            with suppress(RuntimeError):  # a view whose base has changed under no_grad
                if tensor.grad_fn is not None and not isinstance(tensor, torch._subclasses.FakeTensor):
                    nodes.append(tensor.grad_fn)
    return nodes


def _is_pending(root: Any) -> bool:
    """Return whether the graph has a layer, unlike a norm of weights, and no used node, unlike a metric of outputs."""
    has_layer = False
    for node in _iterate_graph(root):
        try:
            saved = _list_saved(node)
        except RuntimeError:  # backward has freed them
            return False
        has_layer = has_layer or _is_layer(node, saved)
    return has_layer


def _is_layer(node: Any, saved: list[Any]) -> bool:
    """Return whether `node` combines tensors, and needs one for backward that is not a scalar."""
    combines = len(node.next_functions) > 1 or isinstance(node, BackwardCFunction)
    return combines and any(not isinstance(each, Tensor) or each.ndim for each in saved)


def _iterate_graph(root: Any) -> Iterator[Any]:
    seen, stack = {root}, [root]
    while stack:
        node = stack.pop()
        yield node
        inputs = {each for each, _ in node.next_functions if each is not None} - seen
        seen |= inputs
        stack += inputs


def _list_saved(node: Any) -> list[Any]:
    """Return the saved tensors as they are stored, since unpacking would run a checkpoint's forward pass again.

    Raises:
        RuntimeError: they have been freed.
    """
    saved = []
    for name in [name for name in dir(node) if name.startswith(_RAW)]:
        entry = getattr(node, name)
        if isinstance(entry, tuple):
            saved += [each.data for each in entry if each is not None]
        elif entry is not None and entry.data is None:
            getattr(node, name.removeprefix("_raw"))  # raises if it was freed, and not if it was never needed
        elif entry is not None:
            saved.append(entry.data)
    return [each for each in saved if each is not None]
