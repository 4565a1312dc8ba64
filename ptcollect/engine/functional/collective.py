"""Wraps a communicating stage as a single `torch.autograd.Function`.

The backward, jvp and vmap rules call the same autograd function, so derivatives of any order are supported.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from ptcollect.engine.call.caller import Caller
from ptcollect.engine.distributed import engine
from ptcollect.engine.distributed.process_groups import Members, members_of
from ptcollect.engine.functional.batched import batch_ranks, split_batch
from ptcollect.engine.functional.captures import CaptureWatch
from ptcollect.engine.functional.crossings import note_crossing
from ptcollect.engine.functional.move_stage import Move
from ptcollect.engine.functional.stacked import map_along_axis
from ptcollect.errors import CallMismatchError, PeerLostError, PipelineError, TreeMismatchError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtypes import accumulation_dtype, has_fractions
from ptcollect.foundation.leaves.traced import Rebuild, map_tensors, split_tensors
from ptcollect.foundation.leaves.tree import ROOT, Leaves
from ptcollect.foundation.options import RunOptions
from ptcollect.foundation.state.formats import make_state
from ptcollect.foundation.state.layout import StageStates, key_stage_states, order_stage_states
from ptcollect.reducers.all_gather import GATHERED_MEAN
from ptcollect.reducers.averaging import finish_mean, partial_scale
from ptcollect.reducers.factory import Reducer
from ptcollect.reducers.formulas import Formula, combine_rows
from ptcollect.reducers.halves import GatherDividedRows, GatherRows, ScatterRows
from ptcollect.reducers.reducer import reducer
from ptcollect.reducers.replicas import SameEverywhere
from ptcollect.reducers.ring import ring_reduce
from ptcollect.stages.chain import Chain
from ptcollect.stages.comm.comm import Comm
from ptcollect.stages.comm.context import Context
from ptcollect.stages.comm.wire import Wire
from ptcollect.stages.params import add_params
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent
from ptcollect.stages.transform import Setting, Wrapped
from ptcollect.transforms.compress import Compress, CompressBackward
from ptcollect.transforms.node_levels import remove_node_levels
from ptcollect.transforms.shard import Shard
from ptcollect.transforms.tiles import Tiles


@dataclass(frozen=True, repr=False)
class _Section(Pipeline):
    """Runs a part of a pipeline as a separate call, with the context that it has within the full pipeline."""

    uses_step = True
    _keeps_integers = True  # the whole call has converted them

    inner: Pipeline
    role: str
    """Ranks compare it, so that the backward pass of one is never averaged with the next call of another."""
    outer: Context = field(compare=False)

    def __repr__(self) -> str:
        return f"{self.role or 'the forward pass of '}{self.inner!r}"

    def sent(self, paths: frozenset[str], context: Context) -> Sent:
        return self.inner.sent(paths, context.replace(step=self.outer.step))

    def quiet(self, step: int) -> bool:
        return self.inner.quiet(self.outer.step)

    async def apply(self, tree: Leaves, state: StageStates, context: Context) -> tuple[Leaves, StageStates]:
        outer = self.outer
        inside = context.replace(step=outer.step, structure=outer.structure, wire=outer.wire, common=outer.common)
        return await self.inner.apply(tree, state, inside)


@dataclass
class StateLayout:
    """Rebuilds the stage's state from its tensors, before and after the operation."""

    before: Rebuild = tuple
    after: Rebuild = tuple


@dataclass(frozen=True)
class TracedCall:
    """The non-tensor arguments of the autograd function that runs a collective.

    The tensors are passed separately: first the inputs named by `paths`, then the tensors of the stage's state, and
    then the parameters named by `param_paths`.
    """

    stage: Pipeline
    paths: tuple[str, ...]
    context: Context
    options: RunOptions
    call_number: int
    """Ranks compare it, so that they differentiate the same call."""
    layout: StateLayout
    param_paths: tuple[str, ...] = ()
    derivatives: tuple[str, ...] = ()
    """``"backward"`` and ``"jvp"``, in the order in which they were taken."""
    is_stacked: bool = False
    """Whether the first dim of every tensor is a virtual rank."""
    is_dry: bool = False
    """Whether only its derivatives are needed: then it sends nothing and returns zeros."""
    captured: dict[int, Tensor] = field(default_factory=dict)
    """Collects the findings of a `CaptureWatch`."""

    @property
    def is_elementwise(self) -> bool:
        """Whether the collective is elementwise and uncompressed, so that a whole vmap batch can run in one call."""
        return self.context.wire.codec is None and is_elementwise(self._select_pipeline())

    def differentiate(self, kind: str, paths: Sequence[str]) -> TracedCall:
        """Return the operation that maps tangents (``"jvp"``) or cotangents (``"backward"``)."""
        wire = Wire(
            draw=f"derivative {self.call_number} of ",
            bucketize=self.context.wire.bucketize,
            backward_codec=self.context.wire.backward_codec,
            differentiated_call=self.call_number,
        )
        return replace(
            self,
            paths=tuple(paths),
            context=self.context.replace(wire=wire),
            options={**self.options, "check": "every_step"},
            layout=StateLayout(),
            param_paths=(),
            derivatives=(*self.derivatives, kind),
            is_dry=False,
        )

    def perform(self, tensors: Sequence[Tensor]) -> Sequence[Tensor]:
        """Run the collective on plain tensors, and return the result leaves followed by the new state's tensors."""
        count = len(tensors) - len(self.param_paths)
        params = dict(zip(self.param_paths, tensors[count:], strict=True)) or None
        tensors = tensors[:count]
        if self.is_dry:
            return [torch.zeros_like(tensor) for tensor in tensors]
        pipeline = self._select_pipeline()
        with CaptureWatch(found=self.captured) if pipeline._traits.calls_user_code else nullcontext():
            if self.is_stacked:  # virtual ranks are one node
                return self._perform_stacked(remove_node_levels(pipeline), tensors, params)
            return self._perform_on_rank(pipeline, tensors, params)

    def _select_pipeline(self) -> Pipeline:
        if not self.derivatives:
            return self.stage
        is_backward = self.derivatives[-1] == "backward"
        transpose = self.derivatives.count("backward") % 2 == 1
        forms = self.stage._traits.linear_forms
        if (transpose, is_backward) not in forms:
            forms[transpose, is_backward] = linearize(self.stage, transpose=transpose, is_backward=is_backward)
        linear: Pipeline = forms[transpose, is_backward]
        codec = self.context.wire.backward_codec
        return Compress(codec)(linear) if is_backward and codec is not None else linear

    def _perform_on_rank(
        self, pipeline: Pipeline, tensors: Sequence[Tensor], params: Leaves | None
    ) -> Sequence[Tensor]:
        role = "".join(f"the {kind} pass of " for kind in reversed(self.derivatives))
        section = _Section(pipeline, role, self.context)
        tree, state = self._unflatten(section, tensors)
        if "backward" in self.derivatives:
            routes = section.sent(frozenset(self.paths), self.context)
            dims = [
                dim for dim in members_of(self.options.get("group")) if type(dim) is Members and routes.get(dim.axis)
            ]
            note_crossing(frozenset(rank for dim in dims for rank in dim.global_ranks), self.stage)
        caller = Caller(stage_options=self.context.call.options, is_direct=True)
        try:
            outcome = engine.run(section, tree, state, add_params(self.options, params), caller)
        except (TreeMismatchError, PeerLostError) as error:
            if role:
                has_other_leaves = isinstance(error, TreeMismatchError) and not isinstance(error, CallMismatchError)
                advice = "; if only some ranks' leaves have a history, pass differentiable=True" * has_other_leaves
                error.args = (f"in {role}{self.stage!r}, which all ranks must run for the same calls: {error}{advice}",)
            raise
        return self._flatten(section, outcome.tree, outcome.state)

    def _perform_stacked(
        self, pipeline: Pipeline, tensors: Sequence[Tensor], params: Leaves | None
    ) -> Sequence[Tensor]:
        # `shard` rounds the mean of integers once, which one kernel per axis would not.
        if self.is_elementwise and (isinstance(pipeline, Reducer) or all(map(has_fractions, tensors))):
            return [reduce_stacked(pipeline, *leaf, self.context) for leaf in zip(self.paths, tensors, strict=True)]
        if isinstance(pipeline, Move) and self.context.wire.codec is None:
            return [pipeline.move_stacked(*leaf, self.context) for leaf in zip(self.paths, tensors, strict=True)]
        if isinstance(pipeline, SameEverywhere):
            compare_stacked(pipeline, dict(zip(self.paths, tensors, strict=True)), self.context)
            return tensors
        if (batched := batch_ranks(pipeline, dict(zip(self.paths, tensors, strict=False)), self.context)) is not None:
            return self._perform_batched(batched, [tensor.contiguous() for tensor in tensors])
        return self._perform_simulated(pipeline, tensors, params)

    def _perform_simulated(
        self, pipeline: Pipeline, tensors: Sequence[Tensor], params: Leaves | None
    ) -> Sequence[Tensor]:
        from ptcollect.engine.simulation.simulate import simulate  # an optional part

        section = _Section(simplify(pipeline, compressed=self.context.wire.codec is not None), "", self.context)
        trees, states = zip(*(self._unflatten(section, row) for row in split_batch(tensors)), strict=True)
        axes: Any = {name: axis.size for name, axis in self.context.axes.items()}
        own_params = (
            None
            if params is None
            else [dict(zip(params, row, strict=True)) for row in split_batch(list(params.values()))]
        )
        # The ranks run one program, so they cannot differ.
        run = simulate(section, trees, states, own_params, axes=axes, check="off")
        _refuse_different_numbers(pipeline, [order_stage_states(section.state_names, state) for state in run.states])
        rows = [self._flatten(section, *result) for result in zip(run.trees, run.states, strict=True)]
        return [torch.stack(column) for column in zip(*rows, strict=True)]

    def _perform_batched(self, pipeline: Pipeline, tensors: Sequence[Tensor]) -> Sequence[Tensor]:
        leaves, state = dict(zip(self.paths, tensors, strict=False)), self.layout.before(tensors[len(self.paths) :])
        try:
            pipeline.apply(leaves, state, self.context).send(None)
        except StopIteration as end:
            leaves, state = end.value
            return self._flatten(pipeline, leaves, key_stage_states(pipeline.state_names, state))
        raise AssertionError("internal error: a pipeline tried to send a message under pc.vmap; please report this")

    def _unflatten(self, section: Pipeline, tensors: Sequence[Tensor]) -> tuple[Leaves, dict[str, Any]]:
        stage_states = self.layout.before(tensor.contiguous() for tensor in tensors[len(self.paths) :])
        step = self.call_number if self.derivatives else self.context.step
        # A line of a mesh may have no leaves, but a call needs a tree.
        tree: Any = dict(zip(self.paths, tensors, strict=False)) or {ROOT: None}
        return tree, make_state(step, key_stage_states(section.state_names, stage_states))

    def _flatten(self, section: Pipeline, tree: Leaves, state: dict[str, Any]) -> list[Tensor]:
        state_tensors, self.layout.after = split_tensors(order_stage_states(section.state_names, state))
        return [*(tree[path] for path in self.paths), *state_tensors]


def _refuse_different_numbers(pipeline: Pipeline, states: Sequence[StageStates]) -> None:
    first, *others = (map_tensors(lambda _: cast("Tensor", None), state) for state in states)
    for rank, other in enumerate(others, 1):
        if repr(other) != repr(first):  # as text, NaN equals NaN
            raise PipelineError(
                f"{pipeline!r} under pc.vmap: only tensors in a state can differ by rank, but rank 0 has {first} "
                f"and rank {rank} has {other}; keep the number as a tensor"
            )


def run_collective(operation: TracedCall, rank: Tensor | None, tensors: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Run the collective `operation` on `tensors` as an autograd function.

    `rank` holds the virtual rank index, if any. Only the vmap over virtual ranks batches `rank`, which distinguishes
    that vmap from any other.
    """
    return tuple(_Collective.apply(operation, rank, *tensors))  # type: ignore[no-untyped-call]  # torch's is untyped


class _Collective(torch.autograd.Function):
    @staticmethod
    def forward(operation: TracedCall, rank: Tensor | None, *tensors: Tensor) -> tuple[Tensor, ...]:
        # Results may be views of one bucket, which autograd would not let the caller write to.
        return tuple(result.detach() for result in operation.perform([tensor.detach() for tensor in tensors]))

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, ...]) -> None:
        ctx.operation, rank, *tensors = inputs
        ctx.floating = [index for index in range(len(ctx.operation.paths)) if has_fractions(tensors[index])]
        ctx.save_for_backward(rank)
        ctx.save_for_forward(rank)

    @staticmethod
    @eager
    def backward(ctx: Any, *cotangents: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *_map_derivative(ctx, "backward", cotangents)

    @staticmethod
    def jvp(ctx: Any, *tangents: Tensor) -> tuple[Tensor | None, ...]:
        return _map_derivative(ctx, "jvp", tangents[2:])

    @staticmethod
    def vmap(info: Any, dims: Any, operation: TracedCall, rank: Tensor | None, *tensors: Tensor) -> tuple[Any, int]:
        pairs = zip(tensors, dims[2:], strict=True)
        batches = [x.expand(info.batch_size, *x.shape) if dim is None else x.movedim(dim, 0) for x, dim in pairs]
        if dims[1] is not None:
            return run_collective(replace(operation, is_stacked=True), None, batches), 0
        if operation.is_elementwise:
            dim = int(operation.is_stacked)
            return run_collective(operation, rank, [batch.movedim(0, dim).contiguous() for batch in batches]), dim
        # A codec would mix the items of a batch, as top-k does.
        rows = [run_collective(operation, rank, row) for row in split_batch(batches)]
        return tuple(torch.stack(column) for column in zip(*rows, strict=True)), 0


def _map_derivative(ctx: Any, kind: str, vectors: Sequence[Tensor]) -> tuple[Tensor | None, ...]:
    operation = ctx.operation.differentiate(kind, [ctx.operation.paths[index] for index in ctx.floating])
    floating = [vectors[index] for index in ctx.floating]
    dense = [vector.to_dense() if vector.is_sparse else vector.contiguous() for vector in floating]
    results = run_collective(operation, ctx.saved_tensors[0], dense)
    return tuple(map(dict(zip(ctx.floating, results, strict=True)).get, range(len(vectors))))


# Computes the results of reducers directly, without messages, on tensors whose first dim is the virtual rank.


def is_elementwise(pipeline: Pipeline) -> bool:
    """Return whether, without a codec, each element of the result depends on that element of the inputs alone."""
    return all(
        isinstance(stage, Shard) or (isinstance(stage, Reducer) and stage.has_formula)
        for stage in pipeline.all_stages()
    )


def reduce_stacked(pipeline: Pipeline, path: str, leaf: Tensor, context: Context) -> Tensor:
    """Return the result of an elementwise `pipeline`, up to rounding, on a `leaf` whose first dim is the rank."""
    real = torch.view_as_real(leaf.resolve_conj()) if leaf.is_complex() else leaf
    values = real if pipeline.copies else real.to(accumulation_dtype(leaf.dtype, path))
    values = values.resolve_neg().reshape(len(real), real[0].numel())
    sums = any(each.result == "sum" for each in pipeline.reducers())
    for stage in pipeline.all_stages():
        step: Any = stage
        if isinstance(stage, Shard):
            step = ring_reduce("sum" if sums else "mean", axis=stage.axis)
        values = _reduce_along_axis(step, values, context)
    result = values.to(real.dtype).contiguous().view(real.shape)
    return torch.view_as_complex(result) if leaf.is_complex() else result


def _reduce_along_axis(stage: Reducer, values: Tensor, context: Context) -> Tensor:
    options, size = dict(stage.options), context._locate(stage.axis, stage.name).size
    if stage.factory.check is not None:
        stage.factory.check(options, size)
    if size == 1 or not values.numel():
        return values.clone()

    def reduce_rows(rows: Tensor) -> Tensor:
        result = cast("Formula", stage.factory.formula).plain(rows.flatten(1), options | {"step": context.step})
        return result.view(-1, *rows.shape[1:]).expand_as(rows)

    return map_along_axis(reduce_rows, values, context, context.axis(stage.axis, stage.name))


def compare_stacked(stage: Pipeline, leaves: Mapping[str, Tensor], context: Context) -> None:
    """Raise a TreeMismatchError if ranks differ in a leaf that `stage`, a `SameEverywhere`, compares."""
    sizes = [axis.size for axis in context.axes.values()]
    for axis, paths in stage.sent(frozenset(leaves), context).items():
        for path in sorted(paths & leaves.keys()):
            rows = torch.unflatten(leaves[path], 0, sizes).movedim(list(context.axes).index(axis), 0)
            if not torch.allclose(rows, rows[0], rtol=0, atol=0, equal_nan=True):
                raise TreeMismatchError(
                    f"the replicas differ in {path!r}; pass the same parameters to init() on all ranks"
                )


@reducer(pointwise=True)
async def average_once(x: Tensor, comm: Comm) -> Tensor:
    """Compute the same mean as `all_gather_avg`, more cheaply, for the simulator.

    Each rank decodes only its own tensor before an all-reduce, so n ranks need n decodings instead of n squared.
    """
    decoded = comm.decode(comm.encode(x))
    scaled = decoded * partial_scale(x.dtype, comm.size) if x.is_floating_point() else decoded
    return finish_mean(await comm.all_reduce(scaled), comm.size)


def simplify(pipeline: Pipeline, *, compressed: bool) -> Pipeline:
    """Return `pipeline` with its reducers replaced by the cheaper `average_once` wherever the result is the same.

    Reducers that compress partial sums again are kept.
    """
    if isinstance(pipeline, Reducer):
        formula = pipeline.factory.formula
        is_mean = formula is not None and formula.plain is combine_rows and pipeline.result == "mean"
        is_same = formula is GATHERED_MEAN or (is_mean and not compressed)
        return average_once(axis=pipeline.axis) if is_same else pipeline
    stage = pipeline.wrapper or pipeline
    if not stage.is_builtin:  # it may choose a codec
        return pipeline
    compressed = compressed or isinstance(stage, Compress)
    children = tuple(simplify(child, compressed=compressed) for child in pipeline.children())
    return pipeline if children == pipeline.children() else pipeline.with_children(children)


# Builds the pipelines that compute the derivatives of a communicating stage.
#
# Forward mode uses the stage itself without compression. Reverse mode uses its transpose, with the backward codec.


def linearize(stage: Pipeline, *, transpose: bool, is_backward: bool = False) -> Pipeline:
    """Return the pipeline that maps the tangents of `stage`, or with `transpose` its cotangents.

    `is_backward` applies the backward codecs. The backward pass of a backward pass is not transposed.

    Raises:
        PipelineError: a stage is not known to be linear.
    """
    linearize_part = partial(linearize, transpose=transpose, is_backward=is_backward)
    if isinstance(stage, Chain):
        children = tuple(map(linearize_part, stage.children()))
        return Chain(children[::-1] if transpose else children)
    if isinstance(stage, Wrapped) and isinstance(stage.transform, Shard):  # it decides which ranks `inner` runs among
        return stage.transform(linearize_part(stage.inner))
    if isinstance(stage, Wrapped) and isinstance(stage.transform, (Compress, CompressBackward)):
        codec, inner = stage.transform.backward_codec, linearize_part(stage.inner)
        return Compress(codec)(inner) if is_backward and codec is not None else inner
    if isinstance(stage, Wrapped) and isinstance(stage.transform, (Setting, Tiles)):  # they change only the rounding
        return linearize_part(stage.inner)
    if isinstance(stage, Move):
        return stage.transpose() if transpose else stage
    is_linear_reducer = isinstance(stage, Reducer) and stage.is_linear
    if not (is_linear_reducer or isinstance(stage, (ScatterRows, GatherRows))):
        raise _build_error(stage)
    return _transpose_sender(stage) if transpose else stage


def _transpose_sender(stage: Any) -> Pipeline:
    """Return the transpose of a linear stage that sends. Gathering and summing are transposes of each other."""
    if isinstance(stage, ScatterRows):
        return GatherDividedRows(stage.axis) if stage.op == "mean" else GatherRows(stage.axis)
    if isinstance(stage, GatherRows):
        return ScatterRows("sum", stage.axis)
    declared = stage.factory.transpose
    result: Pipeline = stage if declared == "self" else declared(**dict(stage.options))
    return result


def _build_error(stage: Pipeline) -> PipelineError:
    advice = ""
    if isinstance(stage, Reducer) and stage.runs_user_code:
        advice = "if it is linear, declare @pc.reducer(transpose=...), or "
    elif (stage.wrapper or stage).runs_user_code:  # it gets here only if tracing it was not possible
        advice = (
            "this custom stage is not traceable, or under pc.vmap it reads tensors as Python values or uses a random "
            "generator that is not from Key.generator(); "
        )
    return PipelineError(
        f"{stage.wrapper or stage!r} has no derivative; {advice}pass differentiable=False to treat the "
        "result of the call as a constant"
    )
