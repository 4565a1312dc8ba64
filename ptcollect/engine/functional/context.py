"""The context of a traced call, through which its stages reach other ranks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from ptcollect.engine.functional.captures import refuse_derivatives
from ptcollect.engine.functional.collective import StateLayout, TracedCall, run_collective
from ptcollect.engine.functional.ranks import differs_by_rank
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.dtypes import wide_dtype
from ptcollect.foundation.leaves.finite import all_finite
from ptcollect.foundation.leaves.traced import inspect_values, may_have_derivative, split_tensors
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import RunOptions
from ptcollect.foundation.state.layout import StageStates
from ptcollect.reducers.ring import ring_reduce
from ptcollect.stages.comm.context import Axis, Context
from ptcollect.stages.comm.nonfinite import NonFinite
from ptcollect.stages.comm.wire import Wire
from ptcollect.stages.pipeline import Pipeline


class TracedNonFinite(NonFinite):
    """Records whether NaN or Inf occurred in a traced call, with a separate flag for each item of a vmap batch."""

    def __init__(self) -> None:
        super().__init__()
        self.flag = torch.zeros((), dtype=torch.bool, device="cpu")
        self.paths: list[str] = []

    def look(self, paths: Collection[str], x: Tensor) -> None:
        if not inspect_values(all_finite, x):
            self.flag = self.flag | ~x.detach().to(wide_dtype(x.dtype)).isfinite().all().cpu()
            self.paths += paths

    def look_at_marks(self, marks: Mapping[str, Tensor]) -> None:
        self.look_at_leaves(marks)

    def found(self) -> list[str]:
        return self.paths


@dataclass(eq=False, kw_only=True)
class TracedContext(Context):
    """A context that communicates through differentiable torch operations, instead of requests to an interpreter."""

    lift: Callable[[Pipeline], Pipeline]
    options: RunOptions
    """The options for the calls to the engine."""
    call_number: int
    virtual_rank: Tensor | None
    """The batched rank under `vmap`; None on real ranks."""
    is_dry: bool = False
    """See `TracedCall.is_dry`."""

    async def apply(self, pipeline: Any, tree: Leaves, state: StageStates) -> tuple[Leaves, StageStates]:
        return await self.lift(pipeline).apply(tree, state, self)

    async def all_reduce(self, x: Tensor) -> Tensor:
        total = self.sum_over(self.axes, x)
        if self.virtual_rank is None or differs_by_rank(x, self.virtual_rank):
            return x.copy_(total)
        # All ranks have the same `x`, which cannot take a batched value. Only `total` has each rank's derivative.
        x.mul_(self.size)
        return total if may_have_derivative(x) else x

    async def _sum_along(self, axis: AxisName, x: Tensor) -> Tensor:
        return self.sum_over([axis], x)

    def communicate(self, stage: Pipeline, tree: Leaves, state: StageStates) -> tuple[Leaves, StageStates]:
        """Run the communicating `stage` as a single autograd function."""
        if not tree and not self._has_other_lines():
            return tree, state
        state_tensors, rebuild = split_tensors(state)
        layout = StateLayout(rebuild, rebuild)
        sizes = {name: Axis(0, axis.size) for name, axis in self.axes.items()}  # a batched rank must not outlive vmap
        call = replace(self.call, measured={}, params=None)  # the graph keeps this context, so it must hold no tensor
        params = (self.call.params or {}) if stage._reads_params else {}
        plain = Context(sizes, self.step, self.structure, self.wire, call=call, common=self.common)
        operation = TracedCall(
            stage, tuple(tree), plain, self.options, self.call_number, layout, tuple(params), is_dry=self.is_dry
        )
        results = run_collective(operation, self.virtual_rank, [*tree.values(), *state_tensors, *params.values()])
        if operation.captured:
            results = refuse_derivatives(results, list(operation.captured.values()), stage)
            operation.captured.clear()
        return dict(zip(tree, results, strict=False)), layout.after(results[len(tree) :])

    def _has_other_lines(self) -> bool:
        """Return whether ranks on another line of a real mesh may have leaves, and so need this rank in their call."""
        return self.virtual_rank is None and len(self.axes) > 1

    def reduce_exactly(self, reducer: Pipeline, x: Tensor) -> Tensor:
        """Apply `reducer` to `x` without compression, ignoring this context's codec."""
        return self.replace(wire=Wire()).communicate(reducer, {"value": x}, ())[0]["value"]

    def sum_over(self, axes: Iterable[AxisName], x: Tensor) -> Tensor:
        """Return the sum of `x` over the ranks of `axes`."""
        for axis in axes:
            if self.axes[axis].size > 1:
                x = self.reduce_exactly(ring_reduce("sum", axis=axis), x)
        return x
