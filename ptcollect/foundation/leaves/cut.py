"""Results whose derivative a call has dropped: they can be logged, but a backward pass through them raises.

Such a result is detached, so a loss that is kept for a plot keeps no graph alive. Its class carries the mark instead,
and passes it on until an operation combines it with a tensor that requires grad.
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
from ptcollect.foundation.leaves.operands import select_operands
from ptcollect.foundation.leaves.traced import split_tensors
from ptcollect.foundation.leaves.tree import NAMESPACE, name_leaves
from ptcollect.foundation.torch_internals.func import (
    find_base,
    in_custom_forward,
    in_make_fx,
    in_transform,
    suspend_subclasses,
)


class Cut(NamedTuple):
    """The results of a call whose derivative is dropped."""

    paths: Collection[str] | None = None
    """None: all."""


def find_history(tree: Any) -> list[str]:
    """Return the paths of the leaves of `tree` that autograd has computed, or that are cut. A parameter is neither."""
    leaves = name_leaves(tree).items()
    return [path for path, leaf in leaves if type(leaf) is CutTensor or getattr(leaf, "grad_fn", None) is not None]


def refuse_backward(tree: Any, cut: Cut) -> Any:
    """Return `tree` with aliases of the leaves `cut.paths` that raise in a backward pass."""
    named = name_leaves(tree)
    for path in named if cut.paths is None else cut.paths:
        if isinstance(leaf := named.get(path), Tensor) and has_fractions(leaf):
            named[path] = alias = leaf.detach()
            if type(alias) is Tensor and not in_make_fx():
                alias.__class__ = CutTensor
            else:  # a DTensor must keep its class, and the tracer takes no subclass
                alias.requires_grad_().register_hook(_raise_cut)  # type: ignore[no-untyped-call]
    return optree.tree_structure(tree, namespace=NAMESPACE).unflatten(named.values())


def _raise_cut(*_: object) -> NoReturn:
    raise PipelineError(
        "backward has reached the result of a ptcollect call that has no derivative, although its input has one; pass "
        "differentiable=True to that call to differentiate through it (in place of simulate, use pc.vmap), or "
        "differentiable=False if its result is a constant"
    )


_BACKWARD_PASSES = (Tensor.backward, torch.autograd.backward, torch.autograd.grad)
_OVERWRITES = (Tensor.zero_, Tensor.fill_, Tensor.copy_, Tensor.normal_, Tensor.uniform_)
_RESETS = (*_OVERWRITES, Tensor.detach_, Tensor.requires_grad_, Tensor.requires_grad.__set__)  # type: ignore[attr-defined]


class CutTensor(Tensor):
    """A detached tensor that raises in a backward pass, as do those that are computed from it."""

    @classmethod
    @eager  # a graph cannot take a subclass as an input on every release of torch
    def __torch_function__(
        cls, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if function in _BACKWARD_PASSES and _is_any_cut(split_tensors(args[0])[0]):
            _raise_cut()
        with suspend_subclasses():
            result = function(*args, **kwargs)
            is_recorded = (torch.is_grad_enabled() or in_custom_forward()) and not in_transform()
            if function in _RESETS and not _is_any_cut((*args[1:], *kwargs.values())):
                args[0].__class__ = Tensor
            elif is_recorded and _is_any_cut(select_operands(function, args, kwargs)):
                _mark_outputs(args[0] if function is Tensor.__setitem__ else result, (args, kwargs))
        return result

    def __repr__(self, **options: Any) -> str:  # type: ignore[override]
        return repr(self.detach())

    def __format__(self, spec: str) -> str:
        return format(self.detach(), spec)

    def __deepcopy__(self, memo: Any) -> Tensor:
        return self.detach().clone()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.detach().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]


def _is_any_cut(values: Sequence[object]) -> bool:
    return CutTensor in map(type, values)


def _mark_outputs(outputs: Any, inputs: Any) -> None:
    for output in filter(has_fractions, split_tensors(outputs)[0]):
        if output.grad_fn is not None:
            output.grad_fn.register_prehook(_raise_cut)
            continue
        is_in_place = any(output is each for each in split_tensors(inputs)[0])
        for written in (output, find_base(output)) if is_in_place else (output,):
            if type(written) is Tensor:
                written.__class__ = CutTensor
