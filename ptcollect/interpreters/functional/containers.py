"""Lets `vmap` batch the tensors inside dataclasses and mappings that are not registered as pytrees."""

from __future__ import annotations

import copy
import dataclasses
from collections import UserDict
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, cast

import optree
from torch import Tensor

from ptcollect.foundation.leaves.traced import split_tensors
from ptcollect.foundation.leaves.tree import NAMESPACE, adopt_containers


@dataclasses.dataclass
class _Opened:
    """A pytree node that wraps an object and exposes the object's attributes as children."""

    original: Any
    attributes: dict[str, Any]


def _split(node: Any) -> tuple[Iterable[Any], Any, Iterable[str]]:
    return node.attributes.values(), (node.original, tuple(node.attributes)), node.attributes


def _rebuild(metadata: Any, children: Iterable[Any]) -> Any:
    """Unflatten a wrapped object: return a shallow copy of the original with its attributes set to `children`.

    ``__init__`` is not called, because it may expect a whole batch rather than the single item that vmap exposes.
    """
    original, names = metadata
    rebuilt = copy.copy(original)
    for name, child in zip(names, children, strict=True):
        object.__setattr__(rebuilt, name, child)  # also if it is frozen
    return rebuilt


optree.register_pytree_node(cast("Any", _Opened), _split, _rebuild, namespace=NAMESPACE)


def is_container(value: Any) -> bool:
    """Return whether `value` is a plain data holder: a non-callable dataclass, ``UserDict`` or ``SimpleNamespace``."""
    return (dataclasses.is_dataclass(value) or isinstance(value, (UserDict, SimpleNamespace))) and not callable(value)


def open_object(value: Any, parents: tuple[int, ...] = ()) -> Any:
    """Return `value` as a pytree of its attributes, converting nested containers too."""
    fields = dataclasses.fields(value) if dataclasses.is_dataclass(value) else ()
    attributes = {each.name: getattr(value, each.name) for each in fields if hasattr(value, each.name)}
    attributes |= getattr(value, "__dict__", {})
    return _Opened(value, {name: open_containers(each, (*parents, id(value))) for name, each in attributes.items()})


def open_containers(tree: Any, parents: tuple[int, ...] = ()) -> Any:
    """Return `tree` with every container that holds tensors turned into a pytree."""

    def open_leaf(leaf: Any) -> Any:
        if not is_container(leaf) or id(leaf) in parents:  # a config may refer to the one that holds it
            return leaf
        return opened if list_tensors(opened := open_object(leaf, parents)) else leaf

    return optree.tree_map(open_leaf, adopt_containers(tree), namespace=NAMESPACE)


def list_tensors(tree: Any) -> list[Tensor]:
    """Return the tensors in `tree`."""
    return split_tensors(tree)[0]
