"""One call of a pipeline on one rank, as a coroutine with five phases.

The runtime and the simulator both run this coroutine, so a simulated call has the same phases as a real one.

An adapter can add these to a call, in its `Caller` or beside it:

- `arrivals`: the gradients that a running backward pass has delivered so far. The tree then holds only templates.
- `like`: the model's parameters, as templates for gradients that this rank lacks. Only an adapter passes them.
- `twins`: the other ranks of this node that DDP keeps equal, among which the work is divided (`stages/comm/twins.py`).
- `probe`: samples of the weights, which the consistency check compares to find diverged replicas (`replica_probe.py`).
- `step_probe`: the optimizer steps since the previous call, which it compares too (`step_probe.py`).
"""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptcollect.engine.call.agreement import Proposal, agree, agree_with_twins, canonical_once
from ptcollect.engine.call.arrivals import Arrivals
from ptcollect.engine.call.caller import Caller, Outcome, Record
from ptcollect.engine.call.control import Control
from ptcollect.engine.call.counters import INTEGERS, average_counters, find_counters
from ptcollect.engine.call.during_backward import DuringBackward
from ptcollect.engine.call.endpoint import Endpoint
from ptcollect.engine.call.in_place import can_defer_results
from ptcollect.engine.call.loss_scale import apply_loss_scale, check_loss_scale
from ptcollect.engine.call.metrics import record_call_metrics, record_capture
from ptcollect.engine.call.node_traffic import measure_dense_means, record_dense_mean
from ptcollect.engine.call.results import copy_aliased_leaves, have_disjoint_memory, separate_results
from ptcollect.engine.call.resume import resolve_rank_state
from ptcollect.engine.call.shards import check_shards_not_averaged, find_unsharded_leaves
from ptcollect.engine.call.sparse import WithSparse
from ptcollect.engine.call.subclasses import read_wrappers
from ptcollect.engine.call.usage import fill_missing
from ptcollect.engine.call.void_steps import build_skipped_step, should_skip_step, warn_of_nan
from ptcollect.engine.call.weights import apply_sample_weight, check_weighted
from ptcollect.errors import TreeMismatchError
from ptcollect.foundation.leaves.cuda_graphs import build_capture_error, is_capture_error
from ptcollect.foundation.leaves.dtensors import is_dtensor, list_shard_dims, shard_of
from ptcollect.foundation.leaves.events import is_capturing
from ptcollect.foundation.leaves.history import select_activations, select_variables
from ptcollect.foundation.leaves.patterns import has_name
from ptcollect.foundation.leaves.tree import Donated, Leaves, Structure, flatten, name_leaves, refuse_empty
from ptcollect.foundation.options import Options
from ptcollect.foundation.state.checkpoint import has_per_rank_entries
from ptcollect.foundation.state.fit import carry_over_absent_leaves
from ptcollect.foundation.state.formats import make_state, read_shard, read_step
from ptcollect.foundation.state.layout import StageStates, State, key_stage_states, order_stage_states
from ptcollect.foundation.torch_internals.optimizers import find_active_scalers
from ptcollect.foundation.value import fingerprint
from ptcollect.reducers.factory import Reducer
from ptcollect.stages.comm.call_facts import NO_CUSTOM_CODE, CallFacts, CustomCode
from ptcollect.stages.comm.context import Context, locate_rank, position
from ptcollect.stages.comm.nonfinite import NonFinite
from ptcollect.stages.comm.window import choose_window
from ptcollect.stages.custom.nonfinite_inputs import expose_overflows, refuse_hidden_overflows
from ptcollect.stages.custom.rules import choose_rules, watch_constant_step
from ptcollect.stages.inputs import runs_on_weights
from ptcollect.stages.numbers import convert_integers, restore_numbers
from ptcollect.stages.params import flatten_params
from ptcollect.stages.pipeline import Pipeline
from ptcollect.stages.stage_internals import Sent
from ptcollect.stages.unused_rules import refuse_unnamed_leaves


class Inputs(NamedTuple):
    """The validated arguments of one pipeline call, with the tree flattened to leaves."""

    leaves: Leaves
    structure: Structure
    stage_states: StageStates
    shard: str
    sent: Sent
    """The leaves that are sent, by mesh dim; empty where no phase needs to know."""
    context: Context
    has_sparse: bool = False
    variables: frozenset[str] = frozenset()
    """See `Outcome.variables`."""


class Outputs(NamedTuple):
    """What the stages have returned, and the context in which they ran."""

    leaves: Leaves
    stage_states: StageStates
    context: Context


def is_local_step(pipeline: Pipeline | Control, state: State | None) -> bool:
    """Return whether a call of `pipeline` with `state` lies between two rounds, so that it waits for no peer."""
    step = read_step(state)
    return step is not None and isinstance(pipeline, Pipeline) and pipeline.quiet(step)


class CallSteps:
    """The five phases of one pipeline call on one rank: `read`, `agree`, `apply`, `verify` and `rebuild`.

    With `arrivals`, the tree holds only templates of the gradients that backward will deliver.
    """

    is_traced = False
    """Whether autograd or `vmap` follows the call."""
    counters: Mapping[str, torch.dtype] = {}
    """The integer leaves whose means are floats, with the dtypes of their means."""

    def __init__(
        self,
        pipeline: Pipeline,
        state: State | None,
        endpoint: Endpoint,
        options: Options,
        caller: Caller,
        arrivals: Arrivals | None = None,
    ) -> None:
        self.pipeline = pipeline
        self.state = state
        self.endpoint = endpoint
        self.options = options
        self.caller = caller
        self.arrivals = arrivals
        self.rank, self.size = position(endpoint.axes)

        self.is_local_step = is_local_step(pipeline, state)
        has_peers = pipeline.needs_group and self.size > 1
        sends_in_background = endpoint.prefetcher is not None
        self.sends = has_peers and not (self.is_local_step or sends_in_background)
        self.compares = self.sends and _must_compare(pipeline, endpoint, options)

    async def run(self, tree: Any) -> Outcome:
        """Run all phases of the call in order."""
        try:
            inputs = self.read(tree)
        except Exception as error:
            await self.report(error)
            raise
        try:
            inputs = await self.agree(inputs)
            outputs = await self.apply(inputs)
            outputs = await self.verify(inputs, outputs)
        except RuntimeError as error:
            if not is_capture_error(error):
                raise
            raise build_capture_error(self.pipeline.as_typed, "it copies between the device and the host") from error
        return self.rebuild(inputs, outputs)

    # Phase 1.

    def read(self, tree: Any) -> Inputs:
        """Flatten the tree, and check it with the state and the options. Nothing is sent."""
        pipeline, ranks = self.pipeline, self.endpoint.ranks
        if is_capturing():
            if pipeline.stateful:
                raise build_capture_error(pipeline.as_typed, "its replays would not update its state or its step count")
            record_capture(self.caller.meter)
        if self.compares:
            canonical_once(pipeline)  # raises for options that ranks cannot compare
        leaves, structure = self._flatten_tree(tree)
        is_routed = pipeline._traits.has_partition and self.caller.has_users_tree
        if is_routed and not any(map(has_name, structure.paths)):
            refuse_unnamed_leaves(pipeline, structure.paths, leaves)
        dtensors = _find_dtensors(leaves, structure, self.caller.like)
        shard = shard_of(dtensors.values()) if dtensors else ""
        state = resolve_rank_state(pipeline, self.state, self.rank, self.size, shard)
        if self.options.weight is not None:
            check_weighted(pipeline, self.options.weight)
        if self.options.loss_scale is not None:
            check_loss_scale(pipeline, self.options.loss_scale)

        paths = frozenset(structure.paths)
        context = self._build_context(state.get("step", 0), structure)
        sent = pipeline.sent(paths, context) if self._needs_routes(structure) else {}
        if dtensors:
            check_shards_not_averaged(pipeline, dtensors, sent, ranks)
            wire = context.wire.replace(sharding=list_shard_dims(dtensors))
            context = context.replace(wire=wire, common=find_unsharded_leaves(dtensors, paths, ranks))

        stage_states: StageStates = ()
        if pipeline.stateful:
            stage_states = order_stage_states(pipeline.state_names, state)
            stage_states = pipeline.follow(stage_states, self._expect_leaves(leaves))
        return Inputs(leaves, structure, stage_states, read_shard(state), sent, context)

    def _flatten_tree(self, tree: Any) -> tuple[Leaves, Structure]:
        is_from_model = bool(self.caller.like)
        leaves, structure = flatten(tree, sparse=is_from_model, numbers=True)
        refuse_empty(structure)
        if structure.numbers:
            leaves |= convert_integers(self.pipeline, structure.numbers, self.size)
        if self.options.differentiable is None and self.caller.is_direct:
            tensors = *leaves.values(), *structure.subclasses.values()
            has_other_inputs = self.options.weight_variable is not None or self.options.params is not None
            may_have_history = has_other_inputs or any(map(_requires_grad, tensors))
            if may_have_history:
                self.caller = self.caller._replace(variables=self._find_variables_of_call(leaves, structure))
        needs_memory = self.size > 1 and not (self.is_local_step or self.pipeline._compares_only)
        if structure.subclasses and needs_memory:
            leaves |= read_wrappers(leaves, structure.subclasses)
        return leaves, structure

    def _find_variables_of_call(self, leaves: Leaves, structure: Structure) -> frozenset[str]:
        """Return the leaves whose results depend on a history here. The peers' results then get one too."""
        if self.options.weight_variable is not None:
            return frozenset(leaves)
        if self.options.params is not None and select_activations(name_leaves(self.options.params)):
            return frozenset(leaves)
        select = select_variables if self.pipeline._traits.differentiates_parameters else select_activations
        return frozenset(select(leaves | dict(structure.subclasses)))

    def _build_context(self, step: int, structure: Structure) -> Context:
        pipeline, endpoint, stage_options = self.pipeline, self.endpoint, self.caller.stage_options
        wire = stage_options.wire
        if pipeline.works_on == "parameters":
            wire = wire.replace(on_weights=True, sends_weights=True)
        elif runs_on_weights(pipeline):  # gossip, which rounds as under `sync_params`
            wire = wire.replace(sends_weights=True)
        if len(structure.numbers) > 1 and isinstance(pipeline, Reducer):
            wire = pipeline._pack_numbers(structure.numbers, wire)
        nonfinite = None
        if pipeline.state_names and not self.is_local_step:
            nonfinite = self.caller.nonfinite or NonFinite()
        params = None
        if self.options.params is not None and pipeline._reads_params:
            params = flatten_params(pipeline, self.options.params)
        call = CallFacts(endpoint, stage_options, params=params)
        return Context(
            endpoint.axes,
            step,
            structure,
            wire,
            call=call,
            nonfinite=nonfinite,
            find_nodes=endpoint.find_nodes,
            twins=endpoint.twins,
        )

    def _needs_routes(self, structure: Structure) -> bool:
        """Return whether a later phase reads `Inputs.sent`."""
        if self.is_local_step:
            return False
        may_fill_missing = self.sends and bool(self.caller.like)
        is_weighted = self.options.weight is not None
        if self.compares or may_fill_missing or is_weighted:
            return True
        return bool(self.pipeline.state_names or structure.dtensors)

    def _expect_leaves(self, leaves: Leaves) -> Leaves:
        """Return `leaves`, or during backward, templates of all gradients that backward could possibly deliver."""
        return leaves if self.arrivals is None else self.arrivals.like

    async def report(self, error: Exception) -> None:
        """Propagate this rank's `error` to the peers through the consistency check, if the call has one."""
        if self.compares:
            proposal = Proposal(self.pipeline, self.endpoint, self.options, self.caller, failure=error)
            await agree(proposal, Context(self.endpoint.axes))

    # Phase 2.

    async def agree(self, inputs: Inputs) -> Inputs:
        """Compare the call between ranks, and return `inputs` with zeros for leaves that only other ranks have."""
        options, caller, context = self.options, self.caller, inputs.context
        leaves, variables = inputs.leaves, caller.variables
        if self.compares:
            proposal = self._propose(inputs)
            leaves, variables = await agree(proposal, context)
            if proposal.leaves is not inputs.leaves:  # it has compared stand-ins
                leaves = leaves | inputs.leaves
            if context.twins is not None:
                await agree_with_twins(proposal, context.twins)
            if caller.step_probe is not None and (problem := await caller.step_probe.explain(self.pipeline, context)):
                self.endpoint.unanimous = TreeMismatchError(problem)
                raise self.endpoint.unanimous
            if options.check == "first":
                self.endpoint.checked.add(fingerprint(canonical_once(self.pipeline)))
        elif self.sends and caller.like and options.missing == "zeros":
            leaves = await fill_missing(inputs.structure.paths, leaves, caller.like, inputs.sent, context)
        if self.sends and caller.probe is not None and caller.probe.may_differ:
            await caller.probe.find_difference(context)

        if self.sends and self.pipeline._traits.joint_axes:
            self._connect_joint_axes(context)
        if self.sends and caller.is_direct:
            self.endpoint.direct_calls += 1

        has_sparse = bool(caller.like) and any(map(_is_sparse, leaves.values()))
        stage_states = self._extend_states(inputs, leaves)
        return inputs._replace(leaves=leaves, stage_states=stage_states, has_sparse=has_sparse, variables=variables)

    def _connect_joint_axes(self, context: Context) -> None:
        """Connect now, because a rank whose stage fails first would leave its peers waiting for the connection."""
        for axis in self.pipeline._traits.joint_axes:
            is_valid = all(dim in context.axes for dim in axis)  # otherwise the stage raises, if it runs
            if is_valid and context.find_nodes is not None and locate_rank(context.axes, axis).size > 1:
                context.find_nodes(axis)

    def _propose(self, inputs: Inputs) -> Proposal:
        """Return what this rank contributes to the consistency check."""
        paths, context = inputs.structure.paths, inputs.context
        sent_paths = frozenset[str]().union(*inputs.sent.values())
        if not sent_paths.issuperset(paths):
            paths = tuple(filter(sent_paths.__contains__, paths))
        leaves = inputs.leaves
        if (self.caller.traced_pipeline or self.pipeline)._traits.has_ragged_rows:
            leaves = {path: leaf.new_empty(()).expand(1, *leaf.shape[1:]) for path, leaf in leaves.items()}
        return Proposal(
            self.pipeline,
            self.endpoint,
            self.options,
            self.caller,
            step=context.step,
            leaves=leaves,
            sent=paths,
            axes=tuple(inputs.sent),
            numbers=inputs.structure.numbers,
        )

    def _extend_states(self, inputs: Inputs, agreed_leaves: Leaves) -> StageStates:
        """Return the stage states, with initial entries for the leaves that only other ranks have."""
        if inputs.stage_states and len(agreed_leaves) > len(inputs.leaves):
            return self.pipeline.follow(inputs.stage_states, agreed_leaves)
        return inputs.stage_states

    # Phase 3.

    async def apply(self, inputs: Inputs) -> Outputs:
        """Run the stages."""
        leaves, may_overwrite = inputs.leaves, self.options.donate and not inputs.has_sparse
        if self.caller.has_float_means and not INTEGERS.isdisjoint(map(_get_dtype, leaves.values())):
            self.counters = find_counters(self.pipeline, leaves)
        pipeline, context = self.wrap_pipeline(inputs, self._complete_context(inputs))
        # During backward, the leaves are only templates. DDP donates its buckets, in which no gradients overlap.
        if may_overwrite and (self.arrivals is not None or have_disjoint_memory(leaves)):
            leaves = Donated(leaves)
        pipeline, inner_context = pipeline._enter_settings(context)
        leaves, stage_states = await pipeline.apply(leaves, inputs.stage_states, inner_context)
        return Outputs(leaves, stage_states, context)

    def _complete_context(self, inputs: Inputs) -> Context:
        """Return the context with the facts that are known only once the ranks have agreed."""
        pipeline, context = self.pipeline, inputs.context
        widest_axis = max([axis.size for axis in context.axes.values()])
        window = choose_window(self.endpoint.round_trip, self.size if pipeline._traits.joint_axes else widest_axis)
        custom = NO_CUSTOM_CODE
        if pipeline._traits.has_custom_code:
            custom = self._choose_custom_rules(inputs)
            if not (pipeline.stateful or self.is_local_step):
                context = watch_constant_step(pipeline, context)
        elif pipeline._traits.has_custom_class:
            custom = CustomCode()
        # A mesh's groups can differ in their nodes.
        has_levels = widest_axis == self.size and pipeline._traits.has_symmetric_requests
        return context.replace(call=context.call.complete(window, custom, has_levels=has_levels))

    def _choose_custom_rules(self, inputs: Inputs) -> CustomCode:
        has_scaler = self.options.loss_scale is not None
        if self.is_local_step:  # nothing is sent, so no rank depends on the order or the NaN of another
            return CustomCode(shows_overflow=has_scaler)
        paths = frozenset(self._expect_leaves(inputs.leaves))
        return choose_rules(self.pipeline, paths, inputs.context.step, has_scaler=has_scaler, is_traced=self.is_traced)

    def wrap_pipeline(self, inputs: Inputs, context: Context) -> tuple[Pipeline, Context]:
        """Return the pipeline inside the extra stages that the call needs, and the context for the outermost one."""
        pipeline, weight, loss_scale = self.pipeline, self.options.weight, self.options.loss_scale
        if not self.is_local_step:
            if context.call.custom.shows_overflow and pipeline._traits.needs_marks:
                paths = frozenset(self._expect_leaves(inputs.leaves))
                pipeline = expose_overflows(pipeline, paths, context.step, weight, is_traced=self.is_traced)
            elif self._may_lack_loss_scale(context):
                paths = frozenset(self._expect_leaves(inputs.leaves))
                pipeline = refuse_hidden_overflows(pipeline, paths, context.step, weight)
        if self.counters:
            pipeline = average_counters(pipeline, frozenset(self.counters), context.step)
        if weight is not None and not self.is_local_step:
            pipeline = apply_sample_weight(pipeline, weight, inputs.sent)
        if loss_scale is not None:
            like = self._expect_leaves(inputs.leaves)
            pipeline, context = apply_loss_scale(pipeline, context, loss_scale, like, is_traced=self.is_traced)
        if inputs.has_sparse:
            pipeline = WithSparse(pipeline)
        may_defer = self.caller.defers_writes and not self.options.donate  # a donated leaf can be written at once
        if may_defer and can_defer_results(pipeline):
            context = context.replace(deferred=[])
        if self.arrivals is not None:
            pipeline = DuringBackward(pipeline, self.arrivals, self.endpoint.launch_orders)
        return pipeline, context

    def _may_lack_loss_scale(self, context: Context) -> bool:
        """Return whether custom code could hide an overflow from a GradScaler that was not passed."""
        if not self.pipeline._traits.has_custom_code or context.call.custom.shows_overflow or context.wire.on_weights:
            return False
        can_read_device = bool(self.endpoint.ranks) and not self.is_traced and not is_capturing()
        return can_read_device and bool(find_active_scalers())

    # Phase 4.

    async def verify(self, inputs: Inputs, outputs: Outputs) -> Outputs:
        """Skip the step on all ranks if NaN or infinity would enter the state on any, and record the metrics."""
        context = outputs.context
        adapter_decides = self.caller.nonfinite is not None
        skipped = False
        if context.nonfinite is not None and not adapter_decides:
            skipped = await should_skip_step(self.pipeline, outputs.leaves, inputs.sent, context)
        if skipped:
            outputs = self._skip_step(inputs, outputs)
        if self.endpoint.ranks:  # simulated ranks have no metrics
            record_call_metrics(context.call.measured, self.caller.meter, skipped=skipped)
            if not self.is_local_step:
                self._count_dense_mean(inputs, outputs)
        return outputs

    def _skip_step(self, inputs: Inputs, outputs: Outputs) -> Outputs:
        context = outputs.context
        context.discard_deferred()
        weights = inputs.leaves if context.wire.on_weights else None
        leaves, stage_states = build_skipped_step(self.pipeline, outputs.leaves, inputs.stage_states, context, weights)
        if self.options.loss_scale is None:
            warn_of_nan(self.pipeline)
        return Outputs(leaves, stage_states, context)

    def _count_dense_mean(self, inputs: Inputs, outputs: Outputs) -> None:
        """Count the uncompressed means that this call and the local steps before it have replaced."""
        pipeline, caller, context = self.pipeline, self.caller, outputs.context
        delivered_sparse = self.arrivals is not None and self.arrivals.usage.sparse
        if inputs.has_sparse or delivered_sparse:
            record_dense_mean(math.nan, self.endpoint, (), caller.meter)  # it depends on the other ranks' rows
        elif caller.dense_bytes is not None:
            record_dense_mean(caller.dense_bytes, self.endpoint, context.axes, caller.meter)
        else:
            sent = inputs.sent or pipeline.sent(frozenset(outputs.leaves), context)
            for axes, nbytes in measure_dense_means(pipeline, outputs.leaves, sent, context).items():
                record_dense_mean(nbytes, self.endpoint, axes, caller.meter)

    # Phase 5.

    def rebuild(self, inputs: Inputs, outputs: Outputs) -> Outcome:
        """Restore the input's pytree structure around the results, and name the entries of the new state."""
        leaves, writes = outputs.leaves, outputs.context.deferred or []
        adapter_takes_inputs = self.arrivals is not None or bool(writes) or inputs.has_sparse
        may_return_inputs = self.options.donate or adapter_takes_inputs
        if not (may_return_inputs or isinstance(leaves, Donated)):
            leaves = copy_aliased_leaves(leaves, inputs.leaves)
        if self.caller.is_direct:
            leaves = separate_results(leaves, inputs.leaves)
        if self.counters:
            leaves = leaves | {path: leaves[path].to(dtype) for path, dtype in self.counters.items()}
        if inputs.structure.numbers:
            leaves = restore_numbers(leaves, inputs.structure.numbers)
        tree = inputs.structure.unflatten(leaves)
        record = None
        has_history = bool(inputs.variables or outputs.context.call.learned_factors)
        if has_history and self.options.differentiable is None and self.caller.is_direct:
            record = Record(outputs.context, self.options, self.endpoint.direct_calls, inputs.variables)
        state = self._build_state(inputs, outputs) if self.pipeline.stateful else {}
        return Outcome(tree, state, writes, inputs.variables, record)

    def _build_state(self, inputs: Inputs, outputs: Outputs) -> State:
        pipeline = self.pipeline
        present = inputs.leaves if self.arrivals is None else dict.fromkeys(self.arrivals.usage.paths)
        stage_states = carry_over_absent_leaves(inputs.stage_states, outputs.stage_states, present)
        stages = key_stage_states(pipeline.state_names, stage_states)
        owner = None
        if has_per_rank_entries(stages, pipeline._saved_keepers):
            owner = self.rank, self.size
        return make_state(inputs.context.step + 1, stages, inputs.shard, owner)


_is_sparse = operator.attrgetter("is_sparse")
_requires_grad = operator.attrgetter("requires_grad")
_get_dtype = operator.attrgetter("dtype")


def _must_compare(pipeline: Pipeline, endpoint: Endpoint, options: Options) -> bool:
    if options.check == "first":
        return fingerprint(canonical_once(pipeline)) not in endpoint.checked
    return options.check != "off"


def _find_dtensors(leaves: Leaves, structure: Structure, like: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """Return the DTensor leaves of the call, by path.

    If this rank lacks a gradient that other ranks may have, its parameter in `like` is returned in its place.
    """
    if len(leaves) >= len(like):
        return structure.dtensors
    found = {path: structure.dtensors.get(path, like.get(path)) for path in structure.paths}
    return {path: leaf for path, leaf in found.items() if leaf is not None and is_dtensor(leaf)}
