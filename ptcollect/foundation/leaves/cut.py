"""Results whose derivative a call has dropped: they can be logged, but a backward pass through them raises.

Such a result holds no reference to the graph of the call's input, so a loss that is kept for a plot keeps no
activations alive.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, NoReturn

import optree
import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtypes import has_fractions
from ptcollect.foundation.leaves.traced import split_tensors
from ptcollect.foundation.leaves.tree import NAMESPACE, name_leaves
from ptcollect.foundation.torch_internals.func import is_view, suspend_subclasses

CUT_DERIVATIVE = (
    "backward has reached the result of a ptcollect call that has no derivative, although its input has one; pass "
    "differentiable=True to that call to differentiate through it (in place of simulate, use pc.vmap), or "
    "differentiable=False if its result is a constant"
)


class Cut(NamedTuple):
    """The results of a call whose derivative is dropped."""

    paths: Collection[str] | None = None
    """None: all."""


def find_history(tree: Any) -> list[str]:
    """Return the paths of the leaves of `tree` that autograd has computed. A parameter is not one of them."""
    return [path for path, leaf in name_leaves(tree).items() if getattr(leaf, "grad_fn", None) is not None]


def refuse_backward(tree: Any, cut: Cut) -> Any:
    """Return `tree` with aliases of the leaves `cut.paths` that raise in a backward pass."""
    named = name_leaves(tree)
    with torch.enable_grad():
        for path in named if cut.paths is None else cut.paths:
            if isinstance(leaf := named.get(path), Tensor) and has_fractions(leaf):
                named[path] = _mark_tensor(leaf.detach())
    return optree.tree_structure(tree, namespace=NAMESPACE).unflatten(named.values())


class _Refuse(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensor: Tensor, anchor: Tensor) -> Tensor:
        ctx.mark_dirty(tensor)
        return tensor

    @staticmethod
    def backward(ctx: Any, cotangent: Tensor) -> tuple[None, None]:
        if cotangent.any():  # a compiled graph passes zeros for its outputs that are only logged
            raise PipelineError(CUT_DERIVATIVE)
        return None, None


def _mark_tensor(tensor: Tensor) -> Tensor:
    """Make the detached `tensor` raise in a backward pass, in place."""
    _Refuse.apply(tensor, torch.zeros((), device="cpu", requires_grad=True))  # type: ignore[no-untyped-call]
    if type(tensor) is Tensor:
        tensor.__class__ = CutTensor
    return tensor


_EXPORTS = (Tensor.numpy, Tensor.__array__, Tensor.__dlpack__, Tensor.__float__, Tensor.__format__, Tensor.__repr__)


class CutTensor(Tensor):
    """A tensor that raises in a backward pass, and otherwise behaves as a detached one, as do those derived from it."""

    @classmethod
    @eager  # a graph cannot take a subclass as an input on every release of torch
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        with suspend_subclasses():
            if function in _EXPORTS:
                return function(args[0].detach(), *args[1:], **kwargs)
            if not torch.is_grad_enabled():
                return function(*args, **kwargs)
            return _run_operation(function, args, kwargs)

    def __deepcopy__(self, memo: Any) -> Tensor:
        return self.detach().clone()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.detach().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]


def _run_operation(function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    inputs, _ = split_tensors((args, kwargs))
    input_nodes = {x.grad_fn: type(x) is CutTensor for x in inputs if x.grad_fn is not None}
    has_variable = any(x.requires_grad and type(x) is not CutTensor for x in inputs)
    result = function(*args, **kwargs)

    def follow(output: Any) -> Any:
        is_computed = isinstance(output, Tensor) and output.grad_fn is not None and output.grad_fn not in input_nodes
        if not is_computed:
            return output
        if has_variable:
            _guard_uses(output.grad_fn, input_nodes)
            return output
        return _restart_history(output, is_in_place=any(output is x for x in inputs))

    if function is Tensor.__setitem__:
        follow(args[0])
    is_several = isinstance(result, (tuple, list)) and any(isinstance(each, Tensor) for each in result)
    return optree.tree_map(follow, result) if is_several else follow(result)


def _restart_history(tensor: Tensor, *, is_in_place: bool) -> Tensor:
    """Drop the history of `tensor`, which a running mean of a logged loss would extend in every step."""
    if not is_in_place:
        return _mark_tensor(tensor.detach())
    if not is_view(tensor):
        return _mark_tensor(tensor.detach_())
    if type(tensor) is Tensor:  # a view cannot be detached in place
        tensor.__class__ = CutTensor
    return tensor


def _guard_uses(node: Any, input_nodes: dict[Any, bool]) -> None:
    """Make the nodes of one operation raise if they use a `CutTensor`.

    ``torch.autograd.grad`` runs only the nodes that lead to its inputs, and `_Refuse` leads to none.
    """
    pending, seen = [node], {None, *input_nodes}
    while pending:
        node = pending.pop()
        sources = {source for source, _ in node.next_functions}
        if any(map(input_nodes.get, sources)):
            node.register_prehook(_raise_cut)
        pending += sources - seen
        seen |= sources


def _raise_cut(cotangents: object) -> NoReturn:
    raise PipelineError(CUT_DERIVATIVE)
