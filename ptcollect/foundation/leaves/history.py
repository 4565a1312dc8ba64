"""Finds the leaves that have a derivative, and gives the results of a call a node in its graph."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import optree
import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import has_fractions
from ptcollect.foundation.leaves.tree import NAMESPACE, Leaves, name_leaves

copies_without_history: Any = WeakIdKeyDictionary()
"""The tensors of states that `init` has copied from computed weights, without being told about their derivative."""


def select_variables(leaves: Mapping[str, Any]) -> Leaves:
    """Return the `leaves` that require grad."""
    return {path: leaf for path, leaf in leaves.items() if isinstance(leaf, Tensor) and leaf.requires_grad}


def select_activations(leaves: Mapping[str, Any]) -> Leaves:
    """Return the `leaves` that require grad, apart from instances of ``nn.Parameter``.

    Having no ``grad_fn`` does not make a tensor a weight: reentrant checkpointing detaches the inputs of its block.
    """
    return {path: leaf for path, leaf in select_variables(leaves).items() if not isinstance(leaf, nn.Parameter)}


def select_differentiable(leaves: Mapping[str, Any]) -> Leaves:
    """Return the `leaves` whose dtype can have a derivative."""
    return {path: leaf for path, leaf in leaves.items() if isinstance(leaf, Tensor) and has_fractions(leaf)}


def replace_leaves(tree: Any, leaves: Mapping[str, Any]) -> Any:
    """Return a tree like `tree` with the `leaves`, which have all paths of ``name_leaves(tree)``, in that order."""
    return optree.tree_structure(tree, namespace=NAMESPACE).unflatten(leaves.values())


def refuse_backward(results: Leaves, inputs: Iterable[Tensor], reason: str) -> Leaves:
    """Return aliases of `results` that depend on `inputs`, and whose backward pass raises `reason`."""
    aliases = _NoDerivative.apply(reason, results, *inputs)  # type: ignore[no-untyped-call]
    return dict(zip(results, aliases, strict=True))


def refuse_backward_in_tree(tree: Any, inputs: Iterable[Tensor], reason: str) -> Any:
    """Apply `refuse_backward` to all floating-point leaves of `tree`."""
    leaves = name_leaves(tree)
    return replace_leaves(tree, leaves | refuse_backward(select_differentiable(leaves), inputs, reason))


def begin_node(ctx: Any, results: Leaves) -> tuple[Tensor, ...]:
    """Return the outputs of an autograd function that stands for the finished `results`; see `read_cotangents`."""
    ctx.set_materialize_grads(False)
    ctx.kinds = [(result.shape, result.dtype, result.device) for result in results.values()]
    return tuple([result.detach() for result in results.values()])


def read_cotangents(ctx: Any, given: Sequence[Tensor | None]) -> list[Tensor]:
    """Return the dense cotangents with zeros for the missing ones, or none at all if the loss uses no result.

    Autograd also visits a logged result, if it has passed through one node with the loss, as under DDP.
    """
    if all(cotangent is None for cotangent in given):
        return []
    return [
        torch.zeros(shape, dtype=dtype, device=device) if cotangent is None else cotangent.to_dense()
        for cotangent, (shape, dtype, device) in zip(given, ctx.kinds, strict=True)
    ]


class _NoDerivative(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, reason: str, results: Leaves, *inputs: Tensor) -> tuple[Tensor, ...]:
        ctx.reason = reason
        return begin_node(ctx, results)

    @staticmethod
    def backward(ctx: Any, *given: Tensor | None) -> tuple[None, ...]:
        if read_cotangents(ctx, given):
            raise PipelineError(ctx.reason)
        return (None,) * len(ctx.needs_input_grad)
