"""Gives the results of an ordinary call their derivative under plain autograd.

The call has run without autograd, as on a rank whose input has no history. One node then connects its results to its
inputs. If the pipeline only sends, the backward pass of that node runs its transpose. Otherwise it repeats the call in
traced form, as activation checkpointing does. Where neither is right, it raises.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.engine.call.caller import FOR_USER, Outcome, Record
from ptcollect.engine.distributed import engine
from ptcollect.engine.functional import traced
from ptcollect.engine.functional.collective import StateLayout, TracedCall, linearize, run_collective
from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtypes import has_fractions, wide_dtype
from ptcollect.foundation.leaves.history import (
    begin_node,
    read_cotangents,
    refuse_backward,
    replace_leaves,
    select_activations,
    select_differentiable,
    select_variables,
)
from ptcollect.foundation.leaves.traced import Rebuild, split_tensors
from ptcollect.foundation.leaves.tree import Leaves, name_leaves
from ptcollect.foundation.options import Options, RunOptions
from ptcollect.foundation.state.layout import State
from ptcollect.stages.comm.context import Axis, Context
from ptcollect.stages.comm.wire import Wire
from ptcollect.stages.params import add_params
from ptcollect.stages.pipeline import Pipeline
from ptcollect.transforms.bucketize import Bucketize

_FIX = "pass differentiable=True to differentiate through the call, or differentiable=False if its result is a constant"


class _Kind(NamedTuple):
    """What the derivative of a pipeline depends on."""

    is_linear: bool
    is_leafwise: bool


def attach_derivative(
    pipeline: Pipeline, tree: Any, state: State | None, outcome: Outcome, captured: Sequence[Tensor] = ()
) -> Any:
    """Return the result in `outcome` of a call on `tree`, with a history if its inputs have one.

    `captured` are the tensors with a derivative that the user's code has read beside its arguments.
    """
    record, kind = outcome.record, _classify(pipeline)
    leaves = name_leaves(outcome.tree)
    results = select_differentiable(leaves)
    if record is not None:
        tree = _add_placeholders(tree, results, record)
    variables = select_variables(name_leaves(tree))
    others = [*captured, *_list_other_sources(record)]
    if record is not None and kind.is_leafwise and not others:  # otherwise every result depends on every input
        variables = {path: leaf for path, leaf in variables.items() if path in record.variables}
        results = {path: results[path] for path in variables if path in results}
    if not results or not (variables or others):
        return outcome.tree

    if record is None or captured:
        reason = f"a stage of {pipeline!r} has captured a tensor that requires grad"
    else:
        reason = _find_obstacle(pipeline, kind, record)
    if record is None or reason:
        further = split_tensors((state, record and record.options.params))[0]
        sources = [*variables.values(), *others, *further]
        results = refuse_backward(results, sources, f"backward has reached the result of a call, but {reason}; {_FIX}")
    elif kind.is_linear and record.options.weight is None:
        sources = [variables[path] for path in results]
        aliases = _Transposed.apply(pipeline, record, results, *sources)  # type: ignore[no-untyped-call]
        results = dict(zip(results, aliases, strict=True))
    else:
        results = _attach_repetition(pipeline, record, tree, frozenset(variables), results)
    return replace_leaves(outcome.tree, leaves | results)


def _add_placeholders(tree: Any, results: Leaves, record: Record) -> Any:
    """Return `tree` with a variable for each leaf that has a history only on a peer, which needs its cotangent."""
    inputs = name_leaves(tree)
    placeholders = {}
    for path in (record.variables & results.keys()) - select_variables(inputs).keys():
        leaf = inputs[path] if isinstance(inputs.get(path), Tensor) else torch.zeros_like(results[path])
        if has_fractions(leaf):
            placeholders[path] = leaf.detach().clone().requires_grad_()
    structure = record.context.structure
    if not placeholders or structure is None or structure.dtensors:
        return tree
    return structure.unflatten(inputs | placeholders)


def _classify(pipeline: Pipeline) -> _Kind:
    kind: _Kind | None = pipeline._traits.derivative_kind
    if kind is None:
        is_leafwise = not pipeline._reads_params and all(stage.leafwise for stage in pipeline.all_stages())
        kind = _Kind(_is_linear(pipeline), is_leafwise)
        pipeline._traits.derivative_kind = kind
    return kind


def _is_linear(pipeline: Pipeline) -> bool:
    try:
        linearize(pipeline, transpose=False)
    except PipelineError:
        return False
    return True


def _list_other_sources(record: Record | None) -> list[Tensor]:
    """Return the inputs beside the tree that give all results a history."""
    if record is None:
        return []
    sources = list(record.context.call.learned_factors)
    if record.options.weight_variable is not None:
        sources.append(record.options.weight_variable)
    if record.options.params is not None:
        sources += select_activations(name_leaves(record.options.params)).values()
    return sources


def _find_obstacle(pipeline: Pipeline, kind: _Kind, record: Record) -> str:
    """Return why the call has no derivative without ``differentiable=True``; empty if it has one."""
    if pipeline.stateful:
        return f"{pipeline!r} has state, which holds no graph by default"
    if record.context.structure is not None and record.context.structure.dtensors:
        return "a DTensor has no derivative through a pipeline, and needs .to_local() first"
    needs_inputs = not kind.is_linear or record.options.weight is not None
    if record.options.donate and needs_inputs:
        return "donate=True has let that call overwrite the inputs that its derivative needs"
    return ""


# Pipelines that only send.


class _Transposed(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, pipeline: Pipeline, record: Record, results: Leaves, *inputs: Tensor) -> tuple[Tensor, ...]:
        ctx.pipeline, ctx.record, ctx.paths = pipeline, record, tuple(results)
        return begin_node(ctx, results)

    @staticmethod
    @eager
    def backward(ctx: Any, *given: Tensor | None) -> tuple[Tensor | None, ...]:
        cotangents = read_cotangents(ctx, given)
        if not cotangents:
            return (None,) * len(ctx.needs_input_grad)
        # Only the leaves with a history are sent. If a peer has others, the consistency check raises.
        operation = _describe_call(ctx.pipeline, ctx.record).differentiate("backward", ctx.paths)
        return None, None, None, *run_collective(operation, None, [each.contiguous() for each in cotangents])


def _describe_call(pipeline: Pipeline, record: Record) -> TracedCall:
    context = record.context
    wire = Wire()
    for stage in pipeline.all_stages():
        if isinstance(stage, Bucketize):  # the transpose has no such stage, and takes the buckets from its context
            wire = stage.inside(context.replace(wire=wire)).wire
    sizes = {name: Axis(0, axis.size) for name, axis in context.axes.items()}
    plain = Context(sizes, 0, context.structure, wire, call=context.call)
    # Traced calls have their own count. The sign keeps their backward passes from being taken for this one.
    return TracedCall(pipeline, (), plain, {"group": record.options.group}, -record.number, StateLayout())


# All other pipelines.


@dataclasses.dataclass(frozen=True)
class _Repetition:
    """What repeats a call, given the tensors of its tree, its parameters and its weight. It holds none of them."""

    pipeline: Pipeline
    options: Options
    number: int
    rebuild: Rebuild
    is_variable: list[bool]
    """For each tensor, whether its derivative is taken."""
    variable_paths: frozenset[str]
    result_paths: tuple[str, ...]
    has_constant_results: bool


def _attach_repetition(
    pipeline: Pipeline, record: Record, tree: Any, variable_paths: frozenset[str], results: Leaves
) -> Leaves:
    options = record.options
    weight = options.weight if options.weight_variable is None else options.weight_variable
    named = name_leaves(tree)
    # A bare parameter beside a computed leaf is a constant, unless it enters that leaf's result.
    constants = {path: leaf.detach() for path, leaf in select_variables(named).items() if path not in variable_paths}
    tensors, rebuild = split_tensors((replace_leaves(tree, named | constants), options.params, weight))
    repetition = _Repetition(
        pipeline,
        dataclasses.replace(options, params=None, weight_variable=None),
        record.number,
        rebuild,
        [tensor.requires_grad for tensor in tensors],
        variable_paths,
        tuple(results),
        has_constant_results=len(results) < len(select_differentiable(named)),
    )
    aliases = _Repeated.apply(repetition, results, *tensors)  # type: ignore[no-untyped-call]
    return dict(zip(results, aliases, strict=True))


class _Repeated(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, repetition: _Repetition, results: Leaves, *inputs: Tensor) -> tuple[Tensor, ...]:
        ctx.repetition, ctx.autocasts = repetition, []
        saved = [each.clone() if each.is_inference() else each for each in inputs]  # autograd cannot save those
        if repetition.pipeline._traits.calls_user_code:  # copies, because the results may be changed in place
            saved += [result.clone() for result in results.values()]
            ctx.autocasts = _record_autocasts(inputs)
        ctx.save_for_backward(*saved)
        return begin_node(ctx, results)

    @staticmethod
    @eager
    def backward(ctx: Any, *given: Tensor | None) -> tuple[Tensor | None, ...]:
        cotangents = read_cotangents(ctx, given)
        if not cotangents:
            return (None,) * len(ctx.needs_input_grad)
        repetition: _Repetition = ctx.repetition
        saved, count = ctx.saved_tensors, len(repetition.is_variable)
        with torch.enable_grad(), ExitStack() as contexts:
            for autocast in ctx.autocasts:
                contexts.enter_context(autocast)
            # Each alias has its own node, at which the derivative stops even if one input was computed from another.
            inputs = [tensor.view_as(tensor) for tensor in saved[:count]]
            results = _repeat_call(repetition, inputs)
            comparable = _repeat_ordinary_call(repetition, inputs) if _may_round_differently(repetition) else results
        variables = [tensor for tensor, is_variable in zip(inputs, repetition.is_variable, strict=True) if is_variable]
        if repetition.pipeline._traits.calls_user_code:
            _refuse_captures(repetition.pipeline, results, variables)
            _refuse_other_results(repetition.pipeline, comparable, saved[count:])

        pairs = [pair for pair in zip(results, cotangents, strict=True) if pair[0].requires_grad]
        if not pairs:
            return (None,) * len(ctx.needs_input_grad)
        outputs, vectors = zip(*pairs, strict=True)
        keeps_graph = torch.is_grad_enabled()
        grads = iter(torch.autograd.grad(outputs, variables, vectors, create_graph=keeps_graph, allow_unused=True))
        return None, None, *(next(grads) if is_variable else None for is_variable in repetition.is_variable)


def _record_autocasts(tensors: Sequence[Tensor]) -> list[torch.autocast]:
    """Return contexts that restore the current autocast on the devices of `tensors`."""
    kinds = filter(torch.amp.is_autocast_available, {tensor.device.type for tensor in tensors})
    return [torch.autocast(kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)) for kind in kinds]


def _rebuild_arguments(repetition: _Repetition, inputs: Sequence[Tensor]) -> tuple[Any, RunOptions]:
    """Return the tree and the options of the call."""
    given = repetition.options
    tree, params, weight = repetition.rebuild(inputs)
    options: RunOptions = {
        "group": given.group,
        "weight": weight,
        "loss_scale": given.loss_scale,
        "missing": given.missing,
    }
    return tree, options if params is None else add_params(options, params)


def _repeat_call(repetition: _Repetition, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Run the call in traced form on `inputs`, and return the results that have a derivative."""
    tree, options = _rebuild_arguments(repetition, inputs)
    outcome = traced.repeat(repetition.pipeline, tree, options, FOR_USER, repetition.number)
    if repetition.has_constant_results and (unknown := outcome.variables - repetition.variable_paths):
        raise PipelineError(
            f"leaf {min(unknown)!r} has a history on another rank but not on this one, so the derivative of its result "
            "would be lost; pass differentiable=True on all ranks"
        )
    leaves = name_leaves(outcome.tree)
    return [leaves[path] for path in repetition.result_paths]


def _may_round_differently(repetition: _Repetition) -> bool:
    """Return whether the traced results cannot show that the user's code has given the same values again.

    A traced call can weight the leaves with other last bits, and from those a codec makes another error. The dtypes
    play no part in the answer, which must be the same on ranks that have different leaves.
    """
    pipeline = repetition.pipeline
    is_checked = pipeline._traits.calls_user_code
    return is_checked and repetition.options.weight is not None and any(stage.loses for stage in pipeline.all_stages())


@torch.no_grad()
def _repeat_ordinary_call(repetition: _Repetition, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Run the call as it first ran, and return the results that have a derivative."""
    tree, options = _rebuild_arguments(repetition, [tensor.detach() for tensor in inputs])
    leaves = name_leaves(engine.run(repetition.pipeline, tree, None, options, FOR_USER).tree)
    return [leaves[path] for path in repetition.result_paths]


def _refuse_captures(pipeline: Pipeline, results: Sequence[Tensor], variables: Sequence[Tensor]) -> None:
    if _reaches_other_variable(results, variables):
        raise PipelineError(f"a stage of {pipeline!r} has captured a tensor that requires grad; {_FIX}")


def _refuse_other_results(pipeline: Pipeline, results: Sequence[Tensor], earlier_results: Sequence[Tensor]) -> None:
    """Raise unless the repeated call has given the results of the first."""
    for result, earlier in zip(results, earlier_results, strict=True):
        tolerance = max(2 * torch.finfo(result.dtype).eps, 1e-5)  # traced stages round differently
        dtype = wide_dtype(result.dtype)
        if result.detach().to(dtype).dist(earlier.to(dtype)) > tolerance * earlier.to(dtype).norm():
            raise PipelineError(
                f"{pipeline!r} gave another result when its backward pass repeated the call, so a stage draws random "
                f"numbers or reads a value that has changed; {_FIX}"
            )


def _reaches_other_variable(results: Sequence[Tensor], variables: Sequence[Tensor]) -> bool:
    """Return whether the graph of `results` has a leaf on a path that passes none of `variables`."""
    seen = {variable.grad_fn for variable in variables}
    nodes = [result.grad_fn for result in results]
    while nodes:
        node = nodes.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if hasattr(node, "variable"):
            return True
        nodes += [parent for parent, _ in node.next_functions]
    return False
