"""Runs a pipeline call so that autograd and `torch.func` can trace it.

`lift` converts the pipeline to a traceable equivalent, which then goes through the usual phases of `step.call`.
"""

from __future__ import annotations

import dataclasses
import functools
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn, cast
from weakref import WeakKeyDictionary

import optree
import torch
from torch import Tensor

from ptcollect.errors import PipelineError
from ptcollect.foundation.leaves.dtypes import fresh_copy, select_floating
from ptcollect.foundation.leaves.traced import (
    find_storage,
    inspect_values,
    make_placeholder,
    map_tensors,
    may_have_derivative,
    split_tensors,
)
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.options import Options
from ptcollect.foundation.state.formats import drop_owner, read_step
from ptcollect.foundation.state.layout import StageStates, State
from ptcollect.foundation.torch_internals.func import in_transform, suspend_transforms
from ptcollect.interpreters.functional.context import TracedContext, TracedNonFinite
from ptcollect.interpreters.functional.lifting import lift
from ptcollect.interpreters.functional.ranks import active_ranks, copy_to_ranks
from ptcollect.interpreters.runtime import engine
from ptcollect.interpreters.runtime.process_groups import axes_of, members_of
from ptcollect.interpreters.step.agreement import Endpoint
from ptcollect.interpreters.step.call import CallSteps, Inputs
from ptcollect.interpreters.step.schedule import Task, drive
from ptcollect.interpreters.step.void_steps import build_skipped_step, warn_of_nan
from ptcollect.stages.comm.context import Axis, Context
from ptcollect.stages.comm.requests import Request
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent

_call_counts: WeakKeyDictionary[Any, Counter[Any]] = WeakKeyDictionary()
"""A group, or the first dim of a mesh -> all members -> their traced calls. A new group counts from zero."""


def run(pipeline: Pipeline, tree: Any, state: State | None, options: Mapping[str, Any]) -> tuple[Any, State]:
    """Run `Pipeline.update` in a form that autograd and `torch.func` can trace."""
    try:
        next(drive(_TracedSteps(pipeline, options, read_step(state)).run(tree, state), _refuse_request))
    except StopIteration as end:
        return cast("tuple[Any, State]", end.value)
    raise AssertionError("internal error: a pipeline tried to send a message while torch traced it; please report this")


def _refuse_request(request: Request[Any], task: Task) -> NoReturn:
    raise PipelineError(
        f"{request.about.stage} communicates inside a custom stage in a way that torch cannot trace; write "
        "await context.apply(pipeline, tree, state), or set traceable = False on that stage"
    )


@dataclass(frozen=True, repr=False)
class _Handshake(Pipeline):
    """A no-op pipeline that represents a traced call in the consistency check between ranks."""

    sends = True
    uses_step = True

    pipeline: Pipeline
    error: list[Exception] = field(compare=False)
    """Why this rank cannot take part; emptied on use, because pipelines stay in caches."""

    def __repr__(self) -> str:
        return f"a differentiable or batched call of {self.pipeline!r}"

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        if self.error:
            raise self.error.pop()
        return self.pipeline.sent(paths, context)

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        return Donated(tree), state


class _TracedSteps(CallSteps):
    is_traced = True

    def __init__(self, pipeline: Pipeline, given: Mapping[str, Any], step: int | None) -> None:
        self.virtual, self.weight = active_ranks.get(), given.get("weight")
        weight = 1.0 if isinstance(self.weight, Tensor) else self.weight  # a tensor is checked in `read`
        options = Options.read({**given, "weight": weight, "donate": False, "differentiable": False})
        axes: dict[str | None, Axis] = {None: Axis(0, 1)}
        if self.virtual is not None:
            if options.group is not None:
                raise PipelineError(
                    f"{pipeline!r} under pc.vmap: a process group cannot be used, because the ranks are simulated "
                    "along the batch dimension; pass group=None"
                )
            axes = {name: Axis(0, size) for name, size in self.virtual.sizes.items()}
        elif pipeline.needs_group:
            axes = axes_of(options.group)
        super().__init__(pipeline, Endpoint(axes, "this rank"), options, None, step)
        self.compares = self.compares and self.virtual is None
        self.variables: set[str] = set()  # see `Options.variables`

    def read(self, tree: Any, state: State | None) -> Inputs:
        if self.virtual is not None:  # a checkpoint would give every rank the state of the first
            state = drop_owner(self.pipeline.checked_state(state))
        inputs = super().read(tree, state)
        for path in inputs.structure.dtensors:
            raise PipelineError(f"leaf {path!r}: a DTensor is not differentiable through a pipeline; pass .to_local()")
        weight = self.weight
        if isinstance(weight, Tensor) and (
            weight.ndim or not inspect_values(torch.all, weight.isfinite() & (weight >= 0))
        ):
            raise ValueError(f"weight: expected the number of samples as a finite, non-negative scalar, got {weight}")
        self.options = dataclasses.replace(self.options, weight=weight)
        # The derivative of an expanded leaf need not repeat where its values do.
        inputs.leaves = {path: x.contiguous() if 0 in x.stride() else x for path, x in inputs.leaves.items()}
        if self.virtual is not None:
            batch = functools.partial(copy_to_ranks, rank=self.virtual.rank)
            inputs.stage_states = map_tensors(batch, inputs.stage_states)
        inputs.context = TracedContext(
            self.endpoint.axes if self.virtual is None else self.virtual.locate_rank(),
            inputs.context.step,
            inputs.structure,
            nonfinite=None if inputs.context.nonfinite is None else TracedNonFinite(),
            lift=lift,
            options={"group": self.options.group, "check": self.options.check, "is_direct": True},
            call_number=0,
            virtual_rank=None if self.virtual is None else self.virtual.rank,
        )
        return inputs

    async def report(self, error: Exception) -> None:
        if self.compares:
            self._shake_hands({"failure": None}, 0, [error])

    async def agree(self, inputs: Inputs) -> None:
        own_variables = self._find_variables(inputs)
        self.variables.update(own_variables)
        if self.compares:
            own = inputs.leaves
            tree = dict.fromkeys(inputs.structure.paths) | {path: make_placeholder(x) for path, x in own.items()}
            agreed = self._shake_hands(tree, inputs.context.step, [])
            inputs.leaves = {path: own.get(path, leaf) for path, leaf in agreed.items() if leaf is not None}
            if torch.is_grad_enabled() and not in_transform():  # the peers will wait for this rank in backward
                for path in (self.variables - own_variables) & select_floating(inputs.leaves).keys():
                    inputs.leaves[path] = inputs.leaves[path].detach().requires_grad_()
            if len(inputs.leaves) > len(own) and inputs.stage_states:
                inputs.stage_states = self.pipeline.follow(inputs.stage_states, inputs.leaves)
        if self.sends and self.virtual is None:
            dims = members_of(self.options.group)
            counts, members = _call_counts.setdefault(dims[0].group, Counter()), tuple(d.global_ranks for d in dims)
            counts[members] += 1
            inputs.context = inputs.context.replace(call_number=counts[members])

    async def guard(self, inputs: Inputs, outputs: Leaves, stage_states: StageStates) -> tuple[Leaves, StageStates]:
        context, found = cast("TracedContext", inputs.context), cast("TracedNonFinite | None", inputs.context.nonfinite)
        if found is None:
            return outputs, stage_states
        for path in select_floating(outputs).keys() - frozenset[str]().union(*inputs.sent.values()):
            found.look([path], outputs[path])
        floating = select_floating(outputs).keys()
        propagated_axes = {axis for axis, paths in inputs.sent.items() if self.pipeline.consensus and floating <= paths}
        # An empty sum of the outputs has their batch dims, whether or not this rank has found anything.
        flag = sum((x.detach().flatten()[:0].bool().sum().cpu() for x in outputs.values()), found.flag.long())
        skipped = context.sum_over([axis for axis in context.axes if axis not in propagated_axes], flag) > 0
        if not inspect_values(torch.any, skipped):
            return outputs, stage_states
        filled, unchanged = build_skipped_step(self.pipeline, outputs, inputs.stage_states, context)
        if self.options.loss_scale is None:
            warn_of_nan(self.pipeline)
        if inspect_values(torch.all, skipped):
            return dict(filled), unchanged
        return self._select(skipped, (dict(filled), unchanged), (dict(outputs), stage_states))

    def rebuild(self, inputs: Inputs, outputs: Leaves, stage_states: StageStates) -> tuple[Any, State]:
        outputs = outputs | {path: outputs[path].detach() for path in self._find_constants(outputs)}
        given = set(map(find_storage, inputs.leaves.values()))
        private = Donated({path: fresh_copy(x) if find_storage(x) in given else x for path, x in outputs.items()})
        if self.virtual is not None:  # unlike a scalar, a batch on the CPU cannot be combined with device tensors
            private.update({path: private[path].to(self.virtual.rank.device) for path in inputs.structure.numbers})
        tree, state = super().rebuild(inputs, private, stage_states)
        return tree, state if self.virtual is None else drop_owner(state)

    def _find_variables(self, inputs: Inputs) -> set[str]:
        """Return the paths of the input leaves that may need a derivative on this rank.

        If the sample weight or the state may need one, all paths are returned.
        """
        if any(map(may_have_derivative, split_tensors((self.weight, inputs.stage_states))[0])):
            return set(inputs.structure.paths)
        return {path for path, leaf in inputs.leaves.items() if may_have_derivative(leaf)}

    def _find_constants(self, outputs: Leaves) -> set[str]:
        """Return the results that are known to have no derivative with respect to the inputs of any rank."""
        knows_peers = self.compares or not self.sends or self.virtual is not None
        is_leafwise = all(stage.leafwise and not stage.runs_user_code for stage in self.pipeline.all_stages())
        return outputs.keys() - self.variables if knows_peers and is_leafwise else set()

    def _needs_routes(self, structure: Any) -> bool:
        return not self.is_local_step

    def _shake_hands(self, tree: Any, step: int, error: list[Exception]) -> Any:
        options = {
            "group": self.options.group,
            "missing": self.options.missing,
            "traced_pipeline": self.pipeline,
            "variables": self.variables,
            "origin": ("traced call", self.pipeline),
            "dense_bytes": 0,
        }
        with suspend_transforms():
            return engine.run(_Handshake(self.pipeline, error), tree, {"step": step}, options)[0]

    def _select(self, skipped: Tensor, if_skipped: Any, otherwise: Any) -> tuple[Leaves, StageStates]:
        def select(one: Any, other: Any) -> Any:
            if isinstance(one, Tensor):
                return torch.where(skipped.to(one.device), one, other)
            if one != other:
                raise PipelineError(
                    f"{self.pipeline!r} under torch.func.vmap: only some items of the batch contain NaN or Inf, but "
                    "all items share the counters in the state, so the step cannot be skipped for only those; call "
                    "the pipeline once per item"
                )
            return one

        return cast("tuple[Leaves, StageStates]", optree.tree_map(select, if_skipped, otherwise))
