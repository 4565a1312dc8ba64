"""Converts pytrees of tensors to ``{path: leaf}`` dicts with `flatten`, and back with `Structure.unflatten`.

A tree is whatever optree understands: dicts, lists, tuples, NamedTuples, dataclasses registered with optree (globally
or in the namespace ``"ptcollect"``), or one bare tensor. Types that are registered with torch's pytree, such as
TensorDict, are added to that namespace when they are first seen. Leaves are tensors or ``None`` (no gradient).
Everything inside a pipeline works on the flat form: a plain ``dict`` from dotted path to tensor, in *natural order* of
the paths (``layers.2`` before ``layers.10``), so that the order never depends on how a dict was filled.
"""

from __future__ import annotations

import functools
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, MappingView
from contextlib import suppress
from dataclasses import dataclass, field, is_dataclass
from numbers import Real
from typing import Any, TypeAlias

import optree
import torch
from torch import Tensor

from ptcollect.foundation.caches import cache_by_leaves
from ptcollect.foundation.leaves.dtensors import is_dtensor, local, wrap_like_dtensor
from ptcollect.foundation.leaves.modules import without_wrappers
from ptcollect.foundation.torch_internals.func import is_zero_tensor
from ptcollect.foundation.torch_internals.models import pytree_node

Leaves: TypeAlias = "dict[str, Tensor]"
"""A flat tree: dotted path -> tensor, in natural order."""


class Donated(dict[str, Tensor]):
    """A flat tree whose tensors the callee may overwrite, because no other code holds them. Others are read-only."""


Parts: TypeAlias = "list[tuple[str, ...]]"
"""Paths that belong together."""

NAMESPACE = "ptcollect"
ROOT = "<tensor>"  # the path of a tree that is one bare tensor
_UNCOMPARABLE = (RuntimeError, ValueError)  # a cache compares the metadata of nodes, which may hold tensors or arrays


@dataclass(frozen=True)
class Structure:
    """The structure of a pytree without its leaves, from which the tree can be rebuilt with new leaves."""

    spec: optree.PyTreeSpec
    paths: tuple[str, ...]
    """Every leaf's path, ``None`` leaves included, in natural order."""
    written: tuple[str, ...]
    """The same in optree's own order."""
    dtensors: Mapping[str, Tensor] = field(default_factory=dict, compare=False)
    """The original DTensor leaves, by path."""
    numbers: Mapping[str, Any] = field(default_factory=dict, compare=False)
    """The original Python number leaves, by path."""
    subclasses: Mapping[str, Tensor] = field(default_factory=dict, compare=False)
    """The original leaves whose class is a subclass of Tensor other than Parameter, DTensors included, by path."""

    def unflatten(self, leaves: Mapping[str, Tensor]) -> Any:
        """Rebuild the tree from `leaves`; a path that `leaves` lacks becomes ``None``."""
        wholes = {path: wrap_like_dtensor(leaves[path], like) for path, like in self.dtensors.items() if path in leaves}
        return optree.tree_unflatten(self.spec, map({**leaves, **wholes}.get, self.written))


def flatten(tree: Any, *, sparse: bool = False, numbers: bool = False) -> tuple[Leaves, Structure]:
    """Split `tree` into its tensors by path and its structure.

    ``None`` leaves are in the structure's paths but not among the leaves. Of a DTensor, the leaf is this rank's part.
    `sparse` admits sparse COO leaves, and `numbers` admits Python numbers, which become float64 scalars on the CPU.

    Raises:
        TypeError: a leaf is not a plain dense tensor; the message names its path and the fix.
        ValueError: two leaves would have the same dotted path.
    """
    try:
        flat, spec = optree.tree_flatten(tree, none_is_leaf=True, namespace=NAMESPACE)
    except RuntimeError:  # optree sorts the keys of dicts
        _refuse_tensor_keys(tree)
        raise
    try:
        paths, written = _layout(spec)
    except _UNCOMPARABLE:
        paths, written = _layout.__wrapped__(spec)
    found = dict(zip(written, flat, strict=True))
    leaves: Leaves = {path: leaf for path in paths if (leaf := found[path]) is not None}
    dtensors: Leaves = {}
    scalars: dict[str, Any] = {}
    subclasses: Leaves = {}
    for path, leaf in leaves.items():
        if type(leaf) not in _PLAIN or leaf.layout is not torch.strided or leaf.is_quantized or leaf.is_nested:
            if _adopt_torch_node(type(leaf)):
                return flatten(tree, sparse=sparse, numbers=numbers)
            if numbers and (number := _read_number(leaf)) is not None:
                scalars[path] = number
                leaves[path] = torch.tensor(float(number), dtype=torch.float64, device="cpu")
            elif not (sparse and getattr(leaf, "is_sparse", False)):
                leaves[path] = _check_leaf(leaf, path)
                subclasses[path] = leaf
            if is_dtensor(leaf):
                dtensors[path] = leaf
    if any(map(is_zero_tensor, leaves.values())):  # autograd's own zeros have no memory
        leaves |= {path: leaf.clone() for path, leaf in leaves.items() if is_zero_tensor(leaf)}
    return leaves, Structure(spec, paths, written, dtensors, scalars, subclasses)


def name_leaves(tree: Any) -> dict[str, Any]:
    """Return the leaves of `tree` by path, without checking or converting them."""
    _refuse_tensor_keys(tree)
    flat, spec = optree.tree_flatten(adopt_containers(tree), namespace=NAMESPACE)
    try:
        _, written = _layout(spec)
    except _UNCOMPARABLE:
        _, written = _layout.__wrapped__(spec)
    return dict(zip(written, flat, strict=True))


def adopt_containers(tree: Any) -> Any:
    """Register with optree the container types in `tree` that only torch's pytree supports, and return `tree`."""
    while any(map(_adopt_torch_node, set(map(type, optree.tree_leaves(tree, namespace=NAMESPACE))))):
        pass
    return tree


def _refuse_tensor_keys(tree: Any) -> None:
    def check(node: Any) -> bool:
        if isinstance(node, dict):
            for key in node:
                _name_key(key)
        return False

    optree.tree_leaves(tree, is_leaf=check, namespace=NAMESPACE)


def _adopt_torch_node(kind: type) -> bool:
    """Register `kind` with optree if torch knows it as a container, and return whether it does."""
    node = None if issubclass(kind, Tensor) else pytree_node(kind)
    if node is None:
        return False

    def split(container: Any) -> Any:
        children, context = node.flatten_fn(container)  # for dataclasses, the keyed variant gives another context
        if _lists_fields(container, children, context):  # a field that is None is a missing gradient, and so a leaf
            names = sorted(context[0] + context[1])
            return [getattr(container, name) for name in names], [names, []], names
        if node.flatten_with_keys_fn is None:
            return children, context
        try:
            keys = [key for key, _ in node.flatten_with_keys_fn(container)[0]]
        except NotImplementedError:  # a lazy stack, in the releases of tensordict for older torch
            return children, context
        return children, context, [getattr(key, "name", getattr(key, "key", index)) for index, key in enumerate(keys)]

    with suppress(ValueError):  # another thread was first
        optree.register_pytree_node(
            kind,
            split,
            lambda context, children: node.unflatten_fn(list(children), context),
            path_entry_type=optree.GetItemEntry,
            namespace=NAMESPACE,
        )
    return True


def _lists_fields(container: Any, children: Any, context: Any) -> bool:
    """Return whether `context` is that of ``register_dataclass``: the names of `children`, and of the None fields."""
    if not is_dataclass(container):
        return False
    is_pair_of_lists = type(context) is list and list(map(type, context)) == [list, list]
    if not is_pair_of_lists:
        return False
    are_fields = all(isinstance(name, str) and hasattr(container, name) for name in context[0] + context[1])
    return are_fields and len(context[0]) == len(children)


def refuse_empty(structure: Structure) -> None:
    """Raise for a tree without leaves.

    Raises:
        ValueError: the tree is empty, which is almost certainly a mistake.
    """
    if not structure.paths:
        raise ValueError(
            "the tree is empty: it has no leaves at all, so there is nothing to synchronize; pass the gradients, for "
            "example {name: p.grad for name, p in module.named_parameters()} (leaves may be None); sync_grads takes "
            "parameters that require a gradient, not gradients"
        )


@functools.lru_cache(maxsize=1 << 15)  # adapters sort at every step
def natural_order(path: str) -> tuple[Any, ...]:
    """Sort key that counts digits as numbers: ``layers.2`` before ``layers.10``."""
    parts = [int(part) if index % 2 else part for index, part in enumerate(re.split(r"([0-9]+)", path))]
    return tuple(parts), path  # a tie, as of conv1 and conv01, would leave the order to each rank's hash seed


def sorted_paths(paths: Iterable[str]) -> list[str]:
    """Return `paths` sorted in natural order, with ``layers.2`` before ``layers.10``."""
    return sorted(paths, key=natural_order)


def sort_leaves(tree: Leaves) -> Leaves:
    """Return the leaves of `tree` in natural order; `tree` itself if it has that order."""
    paths = sorted(tree, key=lambda path: natural_order(str(path)))  # a custom stage may use other keys
    return tree if paths == list(tree) else {path: tree[path] for path in paths}


@cache_by_leaves(0)
def _layout(spec: optree.PyTreeSpec) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the leaf paths of `spec` twice: in natural order, which ignores insertion order, and in optree's order."""
    names = [".".join(_entry_name(entry) for entry in accessor) or ROOT for accessor in spec.accessors()]
    written = [without_wrappers(name) for name in names]
    paths = sorted_paths(written)
    for before, after in itertools.pairwise(paths):
        if before == after:
            raise ValueError(
                f"two leaves of the tree have the same path {after!r} (for example, from a key 'a.b' and nested keys "
                "'a' and 'b', or from the keys 1 and '1'); rename one, because leaves are identified by their path"
            )
    return tuple(paths), tuple(written)


def _entry_name(entry: Any) -> str:
    # NamedTuple and dataclass entries know their field; dict and sequence entries only their key or index.
    return _name_key(getattr(entry, "field", entry.entry))


def _name_key(key: Any) -> str:
    # The order of insertion would not do: an optimizer's follows the first gradients, which may differ between ranks.
    if isinstance(key, Tensor):
        raise TypeError(
            f"expected names as the keys of a dict, got a tensor of shape {tuple(key.shape)}, which other ranks cannot "
            "identify; for an optimizer's state, pass {name: optimizer.state[p] for name, p in "
            "model.named_parameters() if p in optimizer.state}"
        ) from None
    return str(key)


_PLAIN = (Tensor, torch.nn.Parameter)
_GATHER_OBJECTS = "gather it with torch.distributed.all_gather_object"


def _read_number(leaf: object) -> Real | bool | None:
    """Return `leaf` if it is a real number or a bool, and None otherwise.

    NumPy's bool is converted separately, because it is not registered as a ``numbers.Real``.
    """
    if isinstance(leaf, Real):
        return leaf
    is_numpy_bool = type(leaf).__module__ == "numpy" and type(leaf).__name__ in ("bool", "bool_")
    return bool(leaf) if is_numpy_bool else None


def _check_leaf(leaf: Any, path: str) -> Tensor:
    tensor: Tensor = leaf if type(leaf) in _PLAIN else _unwrap_subclass(leaf, path)
    if tensor.is_quantized or tensor.is_nested:
        raise TypeError(
            f"leaf {path!r}: quantized and nested tensors cannot be averaged; call .dequantize() or .unbind() first"
        )
    refuse_sparse(path, tensor)
    return tensor


def refuse_sparse(path: str, leaf: Tensor) -> None:
    """Raise a TypeError unless `leaf` is dense."""
    if leaf.layout is not torch.strided:
        raise TypeError(
            f"leaf {path!r}: expected a dense tensor, got layout {leaf.layout}; call .to_dense() on it first "
            "(sync_grads and the other adapters take the sparse gradients of embeddings)"
        )


def _unwrap_subclass(leaf: Any, path: str) -> Tensor:
    """Unwrap a tensor subclass to a plain local tensor. Raise a TypeError for a non-tensor or a partial DTensor."""
    kind = type(leaf).__name__
    if not isinstance(leaf, Tensor):
        expected = f"leaf {path!r}: expected a torch.Tensor or None"
        if path == ROOT:
            expected = "expected a torch.Tensor or a tree of them"
        raise TypeError(f"{expected}, got {type(leaf).__module__}.{kind}; {_suggest_tree(leaf, path)}")
    if not is_dtensor(leaf) and any(base.__name__ == "DTensor" for base in type(leaf).__mro__):
        raise TypeError(f"leaf {path!r} is a {kind}, a subclass of DTensor whose meaning is unknown; pass .to_local()")
    if is_dtensor(leaf) and any(placement.is_partial() for placement in leaf.placements):  # type: ignore[attr-defined]
        raise TypeError(
            f"leaf {path!r} is a DTensor with an unreduced Partial placement: {leaf.placements}; "  # type: ignore[attr-defined]
            "call .redistribute() on it first"
        )
    try:
        return local(leaf).as_subclass(Tensor)
    except RuntimeError:  # a wrapper subclass keeps its type, for which older releases of torch raise
        return local(leaf)


def _suggest_tree(value: Any, path: str) -> str:
    """Return the error message's advice for a `value` that is neither a tensor nor a known container."""
    if isinstance(value, (torch.nn.Module, torch.optim.Optimizer, Iterator, MappingView)):
        return (
            "pass a dict or a list: for gradients, {name: p.grad for name, p in model.named_parameters()}; "
            "only for init() or to average the weights themselves, dict(model.named_parameters())"
        )
    if is_dataclass(value):
        return f"register the dataclass first: torch.export.register_dataclass({type(value).__name__})"
    if isinstance(value, Mapping):
        return f"pass dict(x) if all ranks have the same keys, and otherwise {_GATHER_OBJECTS}"
    if isinstance(value, str) and path == ROOT:  # it may be a key of a dict that simulate has iterated over
        return f"{_GATHER_OBJECTS}; if you called simulate, pass one tree per rank: simulate(pipeline, [grads, grads])"
    if isinstance(value, (str, bytes, set, frozenset)):
        return f"leave it out, and {_GATHER_OBJECTS}"
    return (
        "leave it out, convert it with torch.tensor(x), or register its container type with torch's pytree, or with "
        f'optree and namespace="{NAMESPACE}"'
    )
