"""Runs a pipeline call so that autograd and `torch.func` can trace it.

`lift` converts the pipeline to a traceable equivalent, which then goes through the usual phases of `CallSteps`.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, NoReturn, cast
from weakref import WeakKeyDictionary

import optree
import torch
from torch import Tensor

from ptcollect.engine.call.caller import Caller, Outcome
from ptcollect.engine.call.endpoint import Endpoint
from ptcollect.engine.call.phases import CallSteps, Inputs, Outputs
from ptcollect.engine.call.scheduler import Task, drive
from ptcollect.engine.call.void_steps import build_skipped_step, warn_of_nan
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed.process_groups import axes_of, members_of
from ptcollect.engine.functional.context import TracedContext, TracedNonFinite
from ptcollect.engine.functional.lifting import lift
from ptcollect.engine.functional.ranks import active_ranks, copy_to_ranks
from ptcollect.errors import PipelineError
from ptcollect.foundation.axis_names import AxisName
from ptcollect.foundation.leaves.dtypes import fresh_copy, select_floating
from ptcollect.foundation.leaves.history import copies_without_history
from ptcollect.foundation.leaves.traced import (
    find_storage,
    inspect_values,
    make_placeholder,
    map_tensors,
    may_have_derivative,
    split_tensors,
)
from ptcollect.foundation.leaves.tree import Donated, Leaves
from ptcollect.foundation.options import Options, RunOptions, read_weight
from ptcollect.foundation.state.formats import reset_owner
from ptcollect.foundation.state.layout import StageStates, State
from ptcollect.foundation.torch_internals.func import in_transform, suspend_transforms
from ptcollect.stages.comm.context import Axis, Context
from ptcollect.stages.comm.requests import Request
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent

_call_counts: WeakKeyDictionary[Any, Counter[Any]] = WeakKeyDictionary()
"""A group, or the first dim of a mesh -> all members -> their traced calls. A new group counts from zero."""
_virtual_calls = itertools.count(1)
"""Numbers the calls under `vmap`, for `Wire.differentiated_call`."""


def run(pipeline: Pipeline, tree: Any, state: State | None, options: RunOptions, caller: Caller) -> Outcome:
    """Run `Pipeline.update` in a form that autograd and `torch.func` can trace."""
    return _finish(_TracedSteps(pipeline, state, options, caller), tree)


def repeat(pipeline: Pipeline, tree: Any, options: RunOptions, caller: Caller, number: int) -> Outcome:
    """Repeat the stateless direct call `number` in traced form, for its backward pass."""
    steps = _TracedSteps(pipeline, None, options, caller)
    steps.repeated_call = number
    return _finish(steps, tree)


def _finish(steps: _TracedSteps, tree: Any) -> Outcome:
    try:
        next(drive(steps.run(tree), _refuse_request))
    except StopIteration as end:
        return cast("Outcome", end.value)
    raise AssertionError("internal error: a pipeline tried to send a message while torch traced it; please report this")


def _refuse_request(request: Request[Any], task: Task) -> NoReturn:
    raise PipelineError(
        f"{request.about.stage} communicates inside a custom stage in a way that torch cannot trace; write "
        "await context.apply(pipeline, tree, state), or set traceable = False on that stage"
    )


def _refuse_copies_without_history(stage_states: StageStates) -> None:
    if any(tensor in copies_without_history for tensor in split_tensors(stage_states)[0]):
        raise PipelineError(
            "this call is differentiable, but its state is a constant copy of tensors that require grad; pass "
            "differentiable=True to init too, or differentiable=False if the state is meant to be a constant"
        )


@dataclass(frozen=True, repr=False)
class _Handshake(Pipeline):
    """A no-op pipeline that represents a traced call in the consistency check between ranks."""

    sends = True
    uses_step = True

    pipeline: Pipeline
    error: list[Exception] = field(compare=False)
    """Why this rank cannot take part; emptied on use, because pipelines stay in caches."""
    is_backward: bool = False

    def __repr__(self) -> str:
        if self.is_backward:
            return f"the backward pass of {self.pipeline!r}"
        return f"a differentiable or batched call of {self.pipeline!r}"

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        if self.error:
            raise self.error.pop()
        return self.pipeline.sent(paths, context)

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        return Donated(tree), state


class _TracedSteps(CallSteps):
    is_traced = True
    repeated_call: int | None = None
    """The number of the ordinary call whose backward pass this is. The ranks compare it in place of the step."""

    def __init__(self, pipeline: Pipeline, state: State | None, given: RunOptions, caller: Caller) -> None:
        self.virtual = active_ranks.get()
        self.weight: Any = given.get("weight")
        if callable(self.weight):
            self.weight = read_weight(self.weight)
        weight = 1.0 if isinstance(self.weight, Tensor) else self.weight  # a tensor is checked in `read`
        options = Options.read({**given, "weight": weight, "donate": False, "differentiable": False})
        axes: dict[AxisName, Axis] = {None: Axis(0, 1)}
        if self.virtual is not None:
            if options.group is not None:
                raise PipelineError(
                    f"{pipeline!r} under pc.vmap: a process group cannot be used, because the ranks are simulated "
                    "along the batch dimension; pass group=None"
                )
            axes = {name: Axis(0, size) for name, size in self.virtual.sizes.items()}
        elif pipeline.needs_group:
            axes = axes_of(options.group)
        super().__init__(pipeline, state, Endpoint(axes, "this rank"), options, caller)
        self.compares = self.compares and self.virtual is None

    def read(self, tree: Any) -> Inputs:
        if self.virtual is not None:  # a checkpoint would give every rank the state of the first
            self.state = reset_owner(self.pipeline.checked_state(self.state))
        inputs = super().read(tree)
        for path in inputs.structure.dtensors:
            raise PipelineError(f"leaf {path!r}: a DTensor is not differentiable through a pipeline; pass .to_local()")
        if not in_transform() and torch.is_grad_enabled():
            _refuse_copies_without_history(inputs.stage_states)
        weight = self.weight
        if isinstance(weight, Tensor) and (
            weight.ndim or not inspect_values(torch.all, weight.isfinite() & (weight >= 0))
        ):
            raise ValueError(f"weight: expected the number of samples as a finite, non-negative scalar, got {weight}")
        self.options = dataclasses.replace(self.options, weight=weight)
        # The derivative of an expanded leaf need not repeat where its values do.
        leaves = {path: x.contiguous() if 0 in x.stride() else x for path, x in inputs.leaves.items()}
        stage_states = inputs.stage_states
        if self.virtual is not None:
            stage_states = map_tensors(functools.partial(copy_to_ranks, rank=self.virtual.rank), stage_states)
        return inputs._replace(leaves=leaves, stage_states=stage_states, context=self._trace_context(inputs.context))

    def _trace_context(self, context: Context) -> TracedContext:
        return TracedContext(
            self.endpoint.axes if self.virtual is None else self.virtual.locate_rank(),
            context.step,
            context.structure,
            call=context.call,
            nonfinite=None if context.nonfinite is None else TracedNonFinite(),
            lift=lift,
            options={"group": self.options.group, "check": self.options.check},
            call_number=0,
            virtual_rank=None if self.virtual is None else self.virtual.rank,
        )

    async def report(self, error: Exception) -> None:
        if self.compares:
            self._shake_hands({"failure": None}, 0, frozenset(), [error])

    async def agree(self, inputs: Inputs) -> Inputs:
        inputs = inputs._replace(variables=self._find_variables(inputs))
        if self.compares:
            inputs = self._compare_with_peers(inputs)
        if self.sends:
            number = self._count_call() if self.virtual is None else next(_virtual_calls)
            inputs = inputs._replace(context=inputs.context.replace(call_number=number))
        return inputs

    def _compare_with_peers(self, inputs: Inputs) -> Inputs:
        placeholders = {path: make_placeholder(leaf) for path, leaf in inputs.leaves.items()}
        tree = dict.fromkeys(inputs.structure.paths) | placeholders
        agreed = self._shake_hands(tree, inputs.context.step, inputs.variables, [])
        leaves = {path: inputs.leaves.get(path, leaf) for path, leaf in agreed.tree.items() if leaf is not None}
        if torch.is_grad_enabled() and not in_transform():  # the peers will wait for this rank in backward
            for path in (agreed.variables - inputs.variables) & select_floating(leaves).keys():
                leaves[path] = leaves[path].detach().requires_grad_()
        stage_states = self._extend_states(inputs, leaves)
        return inputs._replace(leaves=leaves, stage_states=stage_states, variables=agreed.variables)

    def _count_call(self) -> int:
        """Count this traced call on its group, and return its number."""
        dims = members_of(self.options.group)
        counts = _call_counts.setdefault(dims[0].group, Counter())
        members = tuple(dim.global_ranks for dim in dims)
        counts[members] += 1
        return counts[members]

    def wrap_pipeline(self, inputs: Inputs, context: Context) -> tuple[Pipeline, Context]:
        pipeline, context = super().wrap_pipeline(inputs, context)
        return lift(pipeline), context

    async def verify(self, inputs: Inputs, outputs: Outputs) -> Outputs:
        leaves, context = outputs.leaves, cast("TracedContext", outputs.context)
        found = cast("TracedNonFinite | None", context.nonfinite)
        if found is None:
            return outputs
        floating = select_floating(leaves).keys()
        for path in floating - frozenset[str]().union(*inputs.sent.values()):
            found.look([path], leaves[path])
        propagated_axes = {axis for axis, paths in inputs.sent.items() if self.pipeline.consensus and floating <= paths}
        # An empty sum of the outputs has their batch dims, whether or not this rank has found anything.
        flag = sum((x.detach().flatten()[:0].bool().sum().cpu() for x in leaves.values()), found.flag.long())
        skipped = context.sum_over([axis for axis in context.axes if axis not in propagated_axes], flag) > 0
        if not inspect_values(torch.any, skipped):
            return outputs
        filled, unchanged = build_skipped_step(self.pipeline, leaves, inputs.stage_states, context)
        if self.options.loss_scale is None:
            warn_of_nan(self.pipeline)
        if inspect_values(torch.all, skipped):
            return Outputs(dict(filled), unchanged, context)
        leaves, stage_states = self._select(skipped, (dict(filled), unchanged), (dict(leaves), outputs.stage_states))
        return Outputs(leaves, stage_states, context)

    def rebuild(self, inputs: Inputs, outputs: Outputs) -> Outcome:
        constants = self._find_constants(outputs.leaves, inputs.variables)
        leaves = outputs.leaves | {path: outputs.leaves[path].detach() for path in constants}
        given = set(map(find_storage, inputs.leaves.values()))
        private = Donated({path: fresh_copy(x) if find_storage(x) in given else x for path, x in leaves.items()})
        if self.virtual is None:
            return super().rebuild(inputs, outputs._replace(leaves=private))
        # Unlike a scalar, a batch on the CPU cannot be combined with device tensors.
        private.update({path: private[path].to(self.virtual.rank.device) for path in inputs.structure.numbers})
        outcome = super().rebuild(inputs, outputs._replace(leaves=private))
        return outcome._replace(state=reset_owner(outcome.state))

    def _find_variables(self, inputs: Inputs) -> frozenset[str]:
        """Return the paths of the input leaves that may need a derivative on this rank.

        If the sample weight, the parameters or the state may need one, all paths are returned.
        """
        if any(
            map(may_have_derivative, split_tensors((self.weight, inputs.context.call.params, inputs.stage_states))[0])
        ):
            return frozenset(inputs.structure.paths)
        return frozenset(path for path, leaf in inputs.leaves.items() if may_have_derivative(leaf))

    def _find_constants(self, outputs: Leaves, variables: frozenset[str]) -> set[str]:
        """Return the results that are known to have no derivative with respect to the inputs of any rank."""
        knows_peers = self.compares or not self.sends or self.virtual is not None
        is_leafwise = all(
            stage.leafwise and not (stage.runs_user_code or stage._has_schedule) for stage in self.pipeline.all_stages()
        )
        return outputs.keys() - variables if knows_peers and is_leafwise else set()

    def _needs_routes(self, structure: Any) -> bool:
        return not self.is_local_step

    def _shake_hands(self, tree: Any, step: int, variables: frozenset[str], error: list[Exception]) -> Outcome:
        pipeline = self.pipeline
        options: RunOptions = {"group": self.options.group, "missing": self.options.missing}
        caller = Caller("traced call", pipeline, dense_bytes=0, traced_pipeline=pipeline, variables=variables)
        handshake = _Handshake(pipeline, error, is_backward=self.repeated_call is not None)
        state = {"step": step if self.repeated_call is None else self.repeated_call}
        with suspend_transforms():
            return engine.run(handshake, tree, state, options, caller)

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
