"""`vmap`: runs a per-rank function in one process, simulating the ranks as a batch dimension."""

from __future__ import annotations

import copy
import dataclasses
import math
from collections import UserDict
from collections.abc import Callable, Iterable, Mapping
from types import SimpleNamespace
from typing import Any, Literal, ParamSpec, TypeVar, cast

import optree
import torch
from torch import Tensor

from ptcollect.engine.call.nested_calls import in_stage
from ptcollect.engine.functional.ranks import SharedDraws, VirtualRanks, active_ranks
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.traced import Rebuild, split_tensors
from ptcollect.foundation.leaves.tree import NAMESPACE, adopt_containers
from ptcollect.foundation.value import whole_number

P = ParamSpec("P")
R = TypeVar("R")


def vmap(
    fn: Callable[P, R],
    in_dims: Any = 0,
    *,
    randomness: Literal["different", "same", "error"] = "different",
    axes: Mapping[str, int] | None = None,
) -> Callable[P, R]:
    """Run a per-rank function on virtual ranks in this process: the batch dimension is the rank.

    Pipelines that `fn` calls communicate across the batch, as collectives do under JAX's ``vmap(axis_name=...)``.
    Results equal those of real ranks up to rounding. `torch.func.grad` and autograd work around it, and
    `torch.func.grad` inside it. The rules of `torch.func.vmap` apply to `fn`: no ``.item()``, no ``.backward()``, and
    no control flow that depends on a tensor's values.

    Random, rotated, chunked and custom codecs encode each message alone. Custom reducers, `capped_avg`, compression on
    a mesh, and `partition` or `linear` inside `error_feedback` run rank by rank. All other stages are batched.

    Args:
        fn: the per-rank function. Its arguments and results are pytrees, dataclasses or ``UserDict``s; their non-tensor
            values, such as the step in a state, are the same on all ranks.
        in_dims: the rank dimension of the positional arguments, or None for an argument that all ranks share: one value
            for all, or a tuple with a value or a pytree of values per argument. Keyword arguments are shared.
        randomness: as for `torch.func.vmap`; by default each rank draws different random values. A `Key`'s generator
            gives all ranks the same values, as on real ranks.
        axes: the dims of a mesh and their sizes, as for `simulate`; ranks are numbered row by row.

    Returns:
        A function whose result tensors have the rank as their first dimension.

    Raises:
        ValueError: the arguments have no rank dimension, or several of different sizes.
        PipelineError: it is called inside another `vmap`, or a pipeline is given ``group=``.

    >>> import torch, ptcollect as pc
    >>> mean = pc.ring_reduce()
    >>> pc.vmap(lambda x: x - mean(x))(torch.tensor([1.0, 2.0, 6.0]))
    tensor([-2., -1.,  3.])
    """
    if not callable(fn):
        raise TypeError(f"vmap(fn): expected a function, got {type(fn).__name__}")
    for name, size in (axes or {}).items():
        whole_number(f"vmap(axes={{{name!r}: ...}})", size)

    @eager
    def run_on_all(*args: Any, **kwargs: Any) -> Any:
        if active_ranks.get() is not None:
            raise PipelineError(
                "pc.vmap inside pc.vmap is not supported; use axes= for a mesh, or torch.func.vmap for a plain batch"
            )
        tensors, rebuild, dims, ranks = _split_arguments(in_dims, adopt_containers(args))
        if axes and math.prod(axes.values()) != ranks:
            raise ValueError(
                f"vmap: axes {dict(axes)} require {math.prod(axes.values())} ranks, got a batch of {ranks}"
            )

        def run_on_rank(rank: Tensor, *own: Tensor) -> list[Tensor]:
            nonlocal rebuild
            token = active_ranks.set(VirtualRanks(rank, axes or {None: ranks}))
            stage_token = in_stage.set(False)  # a stage may run virtual ranks of its own, which send nothing
            try:
                with SharedDraws():
                    result = cast("Callable[..., R]", fn)(*rebuild(own), **kwargs)
                results, rebuild = split_tensors(open_containers(result))
            finally:
                in_stage.reset(stage_token)
                active_ranks.reset(token)
            return [rank, *results]  # torch's vmap needs at least one tensor

        batched = torch.vmap(run_on_rank, (0, *dims), randomness=randomness)
        _, *results = batched(torch.arange(ranks, device=tensors[0].device), *tensors)
        return rebuild(results)

    return cast("Callable[P, R]", run_on_all)


def _split_arguments(in_dims: Any, args: Any) -> tuple[list[Tensor], Rebuild, list[int | None], int]:
    """Return the tensors in `args`, a function that rebuilds `args`, each tensor's rank dim, and the world size."""
    try:
        every_dim: list[Any] = optree.broadcast_prefix(in_dims, args, none_is_leaf=True, namespace=NAMESPACE)
    except ValueError:
        raise ValueError(f"vmap: in_dims={in_dims!r} does not match the structure of {len(args)} arguments") from None
    accessors, values, spec = optree.tree_flatten_with_accessor(args, none_is_leaf=True, namespace=NAMESPACE)
    mapped = [index for index, dim in enumerate(every_dim) if dim is not None]
    ranks = 0
    for index in sorted(mapped, key=lambda index: not isinstance(values[index], Tensor)):  # tensors set the ranks
        name, dim = accessors[index].codify("args"), every_dim[index]
        if not isinstance(dim, int):
            raise TypeError(
                f"vmap: expected an int or None in in_dims for all of {name}, got {dim!r}; to use a different dim for "
                "each of its tensors, pass that argument as a dict"
            )
        if not isinstance(values[index], Tensor):
            values[index] = _open_batch(values[index], name, dim, ranks)
        for tensor in list_tensors(values[index]):
            if not tensor.ndim and tensor is not values[index]:  # a scalar in a container is shared
                continue
            if not _has_ranks(tensor, dim, ranks):
                raise ValueError(
                    f"vmap: expected {ranks or 'the'} ranks in dim {dim} of {name}, got the shape "
                    f"{tuple(tensor.shape)}; use in_dims=None for arguments that all ranks share, and create a "
                    "per-rank state with pc.vmap(pipeline.init)"
                )
            ranks = tensor.shape[dim]
    if not ranks:
        raise ValueError(
            "vmap: cannot infer the number of ranks, because no tensor argument is mapped over; pass a tensor with "
            "one row per rank, such as torch.arange(n)"
        )
    dims: list[int | None] = []
    for value, dim in zip(values, every_dim, strict=True):
        dims.extend(dim if x.ndim else None for x in list_tensors(value))
    return *split_tensors(spec.unflatten(values)), dims, ranks


def _has_ranks(tensor: Tensor, dim: int, ranks: int) -> bool:
    return -tensor.ndim <= dim < tensor.ndim and ranks in (0, tensor.shape[dim])


def _open_batch(value: Any, name: str, dim: int, ranks: int) -> Any:
    """Convert a container argument, such as a dataclass, to a pytree so that its tensors can be split by rank.

    Any other `value` is returned unchanged, with a warning if it is not callable and holds tensors.
    """
    if callable(value):
        return value
    opened = open_object(value)
    if not (tensors := list_tensors(opened)):
        return value
    if is_container(value) and any(_has_ranks(tensor, dim, ranks) for tensor in tensors):
        return opened
    warn_caller(
        f"vmap: {name} is a {type(value).__name__}, whose tensors are not split: every rank gets all of them; pass "
        "in_dims=None for it if that is intended, and otherwise pass a dict or a dataclass with one row per rank"
    )
    return value


# Lets `vmap` batch the tensors inside dataclasses and mappings that are not registered as pytrees.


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
        opened = open_object(leaf, parents)
        return opened if list_tensors(opened) else leaf

    return optree.tree_map(open_leaf, adopt_containers(tree), namespace=NAMESPACE)


def list_tensors(tree: Any) -> list[Tensor]:
    """Return the tensors in `tree`."""
    return split_tensors(tree)[0]
