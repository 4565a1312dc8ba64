"""Functions for tensors that are tracked by autograd or wrapped by a `torch.func` transform."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias, TypeVar, cast

import optree
import torch
from torch import Tensor
from torch.autograd import forward_ad

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.tree import NAMESPACE, Leaves
from ptcollect.foundation.torch_internals.func import (
    in_forward_ad,
    in_transform,
    is_wrapped_for_derivative,
    list_layers,
    suspend_transforms,
)

F = TypeVar("F", bound=Callable[..., Any])
Rebuild: TypeAlias = "Callable[[Iterable[Tensor]], Any]"


def split_tensors(tree: Any) -> tuple[list[Tensor], Rebuild]:
    """Return the tensors in `tree`, and a function that rebuilds the tree from replacement tensors."""
    values, spec = optree.tree_flatten(tree, namespace=NAMESPACE)
    constants = [None if isinstance(value, Tensor) else value for value in values]

    def rebuild(tensors: Iterable[Tensor]) -> Any:
        remaining = iter(tensors)
        return spec.unflatten([next(remaining) if value is None else value for value in constants])

    return [value for value in values if isinstance(value, Tensor)], rebuild


def map_tensors(function: Callable[[Tensor], Tensor], tree: Any) -> Any:
    """Return `tree` with `function` applied to its tensors."""
    tensors, rebuild = split_tensors(tree)
    return rebuild(map(function, tensors))


def inspect_values(predicate: Callable[[Tensor], Any], tensor: Tensor) -> bool:
    """Apply `predicate` to `tensor` with its `torch.func` wrappers removed; under vmap, it sees the whole batch."""
    with suspend_transforms():
        return bool(predicate(list_layers(tensor)[-1].detach()))


def find_storage(tensor: Tensor) -> object:
    """Return a value that is equal for tensors that share memory, also under a transform."""
    plain = list_layers(tensor)[-1]
    if plain.layout != torch.strided or plain.is_meta or not plain.numel():  # these have no address
        return id(plain)
    return plain.untyped_storage().data_ptr()


def is_batched(tensor: Tensor) -> bool:
    """Return whether some vmap batches `tensor`."""
    return list_layers(tensor)[-1].ndim != tensor.ndim


def may_have_derivative(tensor: Tensor) -> bool:
    """Return whether `tensor` may be tracked by reverse-mode or forward-mode AD. False means that it is not."""
    return in_forward_ad() or any(layer.requires_grad for layer in list_layers(tensor))


def has_derivative(tensor: Tensor) -> bool:
    """Return whether autograd or ``torch.func`` tracks `tensor`, or it has a tangent."""
    return is_wrapped_for_derivative(tensor) or tensor.requires_grad or has_tangent(tensor)


def has_tangent(tree: Any) -> bool:
    """Return whether `tree` holds a dual tensor of forward-mode AD."""
    unpack: Callable[[Tensor], Any] = forward_ad.unpack_dual
    return in_forward_ad() and any(unpack(x).tangent is not None for x in split_tensors(tree)[0])


def strip_derivatives(tree: Any) -> Any:
    """Return `tree` with plain tensors for `simulate`.

    Raises:
        PipelineError: a tensor is batched, or has a derivative.
    """
    tensors, rebuild = split_tensors(tree)
    plain = [list_layers(tensor)[-1] for tensor in tensors]
    if any(map(is_batched, tensors)):
        raise PipelineError(
            "simulate does not take batched tensors from vmap; to simulate a batch of jobs, use "
            "torch.func.vmap(pc.vmap(pipeline))"
        )
    wrappers = [layer for tensor in tensors for layer in list_layers(tensor)[:-1]]
    if has_tangent(tree) or any(layer.requires_grad for layer in wrappers):
        raise PipelineError(
            "simulate has no derivative, but its input has one; use pc.vmap(pipeline), or detach the input if the "
            "result is a constant"
        )
    with suspend_transforms():
        return rebuild([tensor.detach() for tensor in plain])


def make_placeholder(like: Tensor) -> Tensor:
    """Return plain zeros with the shape, dtype and device of `like`, in one element of memory."""
    shape, dtype, device = like.shape, like.dtype, like.device
    with suspend_transforms():
        return torch.zeros((), dtype=dtype, device=device).expand(shape)


def init_from_shapes(init: F) -> F:
    """Decorate a `Transform.init` so that it runs on placeholder tensors, outside any `torch.func` transform.

    Otherwise vmap would batch the random numbers that `init` draws. `init` must not depend on the tensors' values.
    """

    @functools.wraps(init)
    def run(self: Any, inner: Any, params: Leaves) -> Any:
        if not in_transform():
            return init(self, inner, params)
        placeholders = {path: make_placeholder(leaf) for path, leaf in params.items()}
        with suspend_transforms():
            return init(self, inner, placeholders)

    return cast("F", run)
