"""Finds the tensors with a derivative that a user's stage reads from a closure, a global or an attribute.

The engine runs stages without autograd, so it would drop the derivatives of such *captured* tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtensors import local
from ptcollect.foundation.leaves.dtypes import has_fractions
from ptcollect.foundation.leaves.operands import select_operands
from ptcollect.foundation.leaves.traced import find_storage, has_derivative, map_tensors, split_tensors
from ptcollect.foundation.leaves.tree import adopt_containers
from ptcollect.stages.pipeline import Pipeline


class CaptureWatch(TorchFunctionMode):
    """A torch function mode that collects the captured tensors. Those in the tree `given` are the call's own."""

    def __init__(self, given: Any = (), found: dict[int, Tensor] | None = None) -> None:
        super().__init__()
        self._given = {_identify_memory(x) for x in split_tensors(given)[0] if x.requires_grad}
        self.found = {} if found is None else found

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        result = function(*args, **kwargs or {})
        # Where autograd is on, the stage takes a derivative of its own.
        if torch.is_grad_enabled():
            return result
        variables = list(filter(has_derivative, select_operands(function, args, kwargs or {})))
        if variables and any(map(has_fractions, split_tensors(result)[0])):
            self.found.update({id(x): x for x in variables if _identify_memory(x) not in self._given})
        return result


def _identify_memory(tensor: Tensor) -> object:
    try:
        return find_storage(local(tensor))
    except RuntimeError:  # another wrapper subclass has no memory of its own
        return id(tensor)


def start_watch(pipeline: Pipeline, tree: Any, state: Any, params: Any) -> CaptureWatch | None:
    """Return a watch for this call of `pipeline`, or None if it runs without.

    A watch slows down every operation. So it covers the calls 1, 2, 4, 8 ..., and each that follows a finding.
    """
    pipeline._traits.direct_calls += 1
    if pipeline._traits.direct_calls.bit_count() > 1 and not pipeline._traits.has_capture:
        return None
    return CaptureWatch(adopt_containers((tree, state, params)))


def end_watch(pipeline: Pipeline, watch: CaptureWatch | None) -> list[Tensor]:
    """Record the verdict of `watch`, and return the captured tensors that it has found."""
    if watch is None:
        return []
    pipeline._traits.has_capture = bool(watch.found)
    return list(watch.found.values())


def refuse_derivatives(results: Any, captured: Sequence[Tensor], stage: Pipeline) -> Any:
    """Return the `results` of `stage` in a form that raises if they are differentiated by the `captured` tensors."""
    zero = _Underivable.apply(repr(stage), *captured)  # type: ignore[no-untyped-call]
    return map_tensors(lambda x: x - zero.to(x) if has_fractions(x) else x, results)


class _Underivable(torch.autograd.Function):
    generate_vmap_rule = True

    @staticmethod
    def forward(stage: str, *captured: Tensor) -> Tensor:
        return torch.zeros((), device="cpu")

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
        ctx.stage = inputs[0]

    @staticmethod
    def backward(ctx: Any, *vectors: Any) -> NoReturn:
        raise PipelineError(
            f"{ctx.stage} has no derivative with respect to a tensor that its code has captured; detach that tensor, "
            "or use it in a traceable stage, such as stateless(f)"
        )

    jvp = backward
