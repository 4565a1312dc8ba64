"""The counterpart of `CutTensor` in a graph: scalars that can be logged, but that raise in a backward pass."""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.tree import NAMESPACE
from ptcollect.foundation.torch_internals import graphs
from ptcollect.foundation.torch_internals.layouts import join_tree, split_tree

_ANCHOR = torch.zeros((), dtype=torch.float32, device="cpu", requires_grad=True)
"""Makes a result require grad. Unlike the call's input, it keeps no activations alive."""


def cut_scalars(results: Any, inputs: list[Any]) -> Any:
    """Return the tree `results` with scalars that raise in a backward pass, if one of `inputs` has a history."""
    sources = [leaf for leaf in inputs if isinstance(leaf, Tensor) and leaf.requires_grad and not leaf.is_leaf]
    if not sources:
        return results
    anchor = _ANCHOR if torch.compiler.is_dynamo_compiling() else sources[0]  # `make_fx` may need a fake tensor
    zero = _Cut.apply(anchor)  # type: ignore[no-untyped-call]
    leaves, layout = split_tree(results, NAMESPACE)
    cut = iter([leaf - zero.to(leaf) if _is_float_scalar(leaf) else leaf for leaf in leaves])
    return join_tree(layout, lambda _: next(cut), NAMESPACE)


def _is_float_scalar(leaf: Any) -> bool:
    return isinstance(leaf, Tensor) and leaf.is_floating_point() and not leaf.ndim


class _Cut(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, anchor: Tensor) -> Tensor:
        return torch.zeros_like(anchor)

    @staticmethod
    def backward(ctx: Any, cotangent: Tensor) -> Any:
        return torch.ops.ptcollect.refuse_cotangent(cotangent)


def _refuse_cotangent(cotangent: Tensor) -> Tensor:
    if cotangent.any():  # a graph passes zeros for its outputs that are only logged
        raise PipelineError(
            "backward has reached the result of a pipeline call in a compiled graph, which has no derivative; pass "
            "differentiable=False if it is a constant, or else pass differentiable=True, and compile without "
            "fullgraph=True"
        )
    return torch.zeros_like(cotangent)


@functools.cache
def define_cut_operator() -> object:
    """Define the operator that `cut_scalars` puts into the backward graph."""
    return graphs.define_operator("refuse_cotangent", "(Tensor x) -> Tensor", _refuse_cotangent, torch.empty_like)
