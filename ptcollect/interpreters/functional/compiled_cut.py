"""The counterpart of `CutTensor` in a compiled graph: finds a mean of a loss that enters a differentiable value."""

from __future__ import annotations

from typing import Any

from torch import Tensor, fx

from ptcollect.foundation.leaves.dtypes import has_fractions
from ptcollect.foundation.leaves.operands import select_arguments

_OBSTACLE = (
    "a value that requires grad is computed from the result of a pipeline call, which has no derivative in a compiled "
    "graph; pass differentiable=False if that result is a constant, or else pass differentiable=True, and compile "
    "without fullgraph=True"
)


def refuse_differentiable_uses(key: str, module: fx.GraphModule) -> None:
    """Make the call `key` in the traced `module` raise if a value that requires grad depends on its result."""
    for node in module.graph.nodes:
        is_call = node.op == "call_function" and isinstance(node.args[0] if node.args else None, str)
        if is_call and node.args[0] == key and _reaches_variable(node):
            node.update_arg(3, _OBSTACLE)
            module.recompile()


def _reaches_variable(call: fx.Node) -> bool:
    dependents = {call}
    for node in call.graph.nodes:
        operands: list[fx.Node] = []
        fx.node.map_arg(select_arguments(node.target, node.args, node.kwargs), operands.append)
        if dependents.isdisjoint(operands):
            continue
        outputs = _list_floats(node)
        if any(output.requires_grad for output in outputs):
            return True
        if outputs:
            dependents.add(node)
    return False


def _list_floats(node: fx.Node) -> list[Tensor]:
    value: Any = node.meta.get("example_value")
    values = value if isinstance(value, (list, tuple)) else [value]
    return [each for each in values if isinstance(each, Tensor) and has_fractions(each)]
