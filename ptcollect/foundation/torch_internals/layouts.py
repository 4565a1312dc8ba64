"""Pytrees as leaves and nested tuples. `torch.compile` can make a constant of such tuples, but not of a tree spec."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

import optree
import torch
from torch import Tensor

from ptcollect.foundation.torch_internals.models import pytree_node

Layout: TypeAlias = "tuple[Any, ...]"
"""``(type, context, children)`` of a container, ``(kind, None, None)`` of a leaf, or ``(None, constant, None)``."""


def split_tree(tree: Any, namespace: str) -> tuple[list[Any], Layout]:
    """Return the leaves and the layout of `tree`. None, text and booleans are part of the layout."""
    kind = type(tree)
    children: Iterable[Any]
    if tree is None or isinstance(tree, (str, bool)):
        return [], (None, tree, None)
    if isinstance(tree, Tensor):
        return [tree], ("tensor", None, None)
    if isinstance(tree, tuple) and hasattr(kind, "_fields"):
        children, context = tree, None
    elif (node := pytree_node(kind)) is not None:
        children, context = node.flatten_fn(tree)
    elif (entry := optree.register_pytree_node.get(kind, namespace=namespace)) is not None:
        children, context, *_ = entry.flatten_func(tree)
    else:
        return [tree], ("int" if isinstance(tree, (int, torch.SymInt)) else "float", None, None)
    parts = [split_tree(child, namespace) for child in children]
    return [leaf for leaves, _ in parts for leaf in leaves], (kind, context, tuple([layout for _, layout in parts]))


def join_tree(layout: Layout, read_leaf: Callable[[str], Any], namespace: str) -> Any:
    """Undo `split_tree`. `read_leaf` returns the next leaf, given its kind: "tensor", "int" or "float"."""
    kind, context, parts = layout
    if kind is None:
        return context
    if parts is None:
        return read_leaf(kind)
    children = [join_tree(part, read_leaf, namespace) for part in parts]
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return kind(*children)
    if (node := pytree_node(kind)) is not None:
        return node.unflatten_fn(children, context)
    entry: Any = optree.register_pytree_node.get(kind, namespace=namespace)
    return entry.unflatten_func(context, children)
