"""`sync_grads`: a pipeline on the gradients, after ``backward()``."""

from __future__ import annotations

from typing import Any

from torch import nn
from torch.utils.weak import WeakIdKeyDictionary
from typing_extensions import Unpack

from ptcollect.adapters.checks.call_check import find_call_check
from ptcollect.adapters.checks.drift import DriftCheck
from ptcollect.adapters.checks.dropped_state import note_step
from ptcollect.adapters.handle import NO_STATE, require_state
from ptcollect.adapters.model.arguments import Parameters, check_options_in_place, read_gradient_pipeline
from ptcollect.adapters.model.conflicts import check_conflicts, refuse_dtensor_shards
from ptcollect.adapters.model.layout import ModelLayout, describe_model
from ptcollect.adapters.model.ranks import find_peers
from ptcollect.adapters.model.replicas import compare_replicas, find_differences
from ptcollect.adapters.model.rules import check_model_rules
from ptcollect.engine.call.caller import AUXILIARY, Caller
from ptcollect.engine.dispatch import run_for_adapter
from ptcollect.engine.distributed.engine import get_compared_parameters
from ptcollect.engine.functional.crossings import refuse_weighted_crossing
from ptcollect.errors import PipelineError, TreeMismatchError, warn_caller
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.gradients import run_deferred, write_gradients
from ptcollect.foundation.leaves.modules import drop_frozen, find_rescaled
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group, RunOptions
from ptcollect.foundation.state.formats import read_step
from ptcollect.foundation.state.layout import State
from ptcollect.stages.params import add_params
from ptcollect.stages.pipeline import Pipeline

_drift_checks: Any = WeakIdKeyDictionary()  # of each group, since its last new parameter


@eager
def sync_grads(
    pipeline: Pipeline | str,
    module_or_params: Parameters,
    state: State | None = NO_STATE,
    **options: Unpack[RunOptions],
) -> State:
    r"""Synchronize ``p.grad`` of every parameter with the other ranks, in place; call it between backward and step.

    .. math:: \text{grad}_p \leftarrow \text{pipeline}(\text{grad})_p

    As in DDP, a gradient that is missing on some ranks counts as zeros there, and all ranks get the mean; one that is
    missing on all ranks stays ``None``. Sparse gradients stay sparse and are not compressed. After an error, gradients
    are unchanged (unless ``donate=True``). The first call for a parameter checks that its replicas are equal, since
    averaging gradients never removes a difference; later calls periodically compare a sample, and warn of drift.

    Args:
        pipeline: the pipeline to run on the gradients, or its text for `parse`.
        module_or_params: a module, a tree of parameters, (name, parameter) pairs, or parameters or ``param_groups``
            (named ``"0"``, ``"1"`` ... in state and messages). Those that do not require a gradient are left out.
        state: the result of the previous call, or None before the first step; required for a stateful pipeline.
        **options: see `RunOptions`; `missing` is ``"zeros"`` unless given.

    Returns:
        The state for the next call; ``{}`` if the pipeline is stateless.

    Raises:
        PipelineError: `pipeline` is for parameters, it is stateful and `state` was omitted, DDP has already averaged
            the gradients, or a transform such as `torch.func.grad` forbids writing them.
        TreeMismatchError: a trained parameter differs between ranks at the first call, or after unequal optimizer
            steps. ``optimizer.step()`` raises it for a gradient that this call has skipped, and that differs.
        PtcollectError: as for `Pipeline.update`.

    >>> import torch, ptcollect as pc
    >>> model = torch.nn.Linear(1, 1, bias=False)
    >>> model(torch.ones(3, 1)).sum().backward()
    >>> state = pc.sync_grads(pc.average(), model)  # over one rank here
    >>> model.weight.grad
    tensor([[3.]])
    """
    check_options_in_place("sync_grads", options)
    pipeline = read_gradient_pipeline("sync_grads", pipeline, module_or_params)
    layout = describe_model(module_or_params)
    params = {name: p for name, p in layout.parameters.items() if p.requires_grad}
    if pipeline._traits.has_partition:
        check_model_rules(pipeline, layout, options.get("group"))
    check_conflicts("sync_grads", pipeline, layout, options.get("group"))
    if options.get("weight") is not None:
        refuse_weighted_crossing(lambda: find_peers(pipeline, options.get("group")))
    drift = DriftCheck(is_enabled=False)
    if options.get("check") != "off" and pipeline.communicates:
        drift = _compare_new_parameters(pipeline, layout, options.get("group")) or drift
    step = read_step(state)
    state = require_state("sync_grads", pipeline, params, state, options)
    drift.count_step()
    probe = drift.make_probe(pipeline, params, options.get("group"))
    check = None if options.get("check") == "off" else find_call_check(pipeline, layout, options.get("group"))
    step_probe = None if check is None else check.begin_call(params)
    caller = Caller("sync_grads", pipeline, probe=probe, step_probe=step_probe)
    state = reduce_gradients(pipeline, params, state, options, caller)
    if check is not None:
        check.end_call(layout.parameters)
    drift.report(probe)
    note_step("sync_grads", pipeline, params if layout.module is None else layout.module, step, state)
    return state


def reduce_gradients(
    pipeline: Pipeline, params: Leaves, state: State, options: RunOptions, caller: Caller = AUXILIARY
) -> State:
    """Replace the gradients of `params` with the result of `pipeline`, and return the next state."""
    _sum_partial_gradients(params)
    local_grads = {name: p.grad if p.requires_grad else None for name, p in params.items()}
    caller = caller._replace(like=params, defers_writes=True)
    if pipeline._reads_params:
        options = add_params(options, params)
    outcome = run_for_adapter(pipeline, local_grads, state, {"missing": "zeros", **options}, caller)
    run_deferred(outcome.writes)
    try:
        write_gradients(params, outcome.tree)
    except RuntimeError:
        check_options_in_place(caller.name, options, write_failed=True)
        raise
    return outcome.state


def _sum_partial_gradients(params: Leaves) -> None:
    """Complete the gradients that are partial sums, as those of a norm under ``SequenceParallel`` are."""
    for param in filter(is_dtensor, params.values()):
        grad: Any = param.grad
        if is_dtensor(grad) and any(placement.is_partial() for placement in grad.placements):
            param.grad = grad.redistribute(placements=param.placements)  # type: ignore[attr-defined]


def _compare_new_parameters(pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> DriftCheck | None:
    """Check that parameters not seen before are equal across ranks, and return the group's `DriftCheck`, if any."""
    known = get_compared_parameters(group)
    # Other tensors may be new at every step.
    new = {name: p for name, p in layout.plain_parameters.items() if isinstance(p, nn.Parameter) and id(p) not in known}
    if not all(reducer.consensus for reducer in pipeline.reducers()):
        return None
    if not new:
        are_lasting = all(isinstance(param, nn.Parameter) for param in layout.parameters.values())
        return _drift_checks.get(known) if are_lasting else None
    rescaled = find_rescaled(layout.module)  # they differ under DDP too
    try:
        _require_equal(pipeline, {name: param for name, param in new.items() if id(param) not in rescaled}, group)
    except PipelineError:
        pass  # the pipeline call itself reports tensors that cannot be sent
    except TreeMismatchError as error:
        raise TreeMismatchError(
            f"{error}; also make sure to call sync_grads before optimizer.step(), not after it"
        ) from None
    known.update({id(p): p for p in new.values()})
    drift = _drift_checks[known] = DriftCheck()
    return drift


def _require_equal(pipeline: Pipeline, params: Leaves, group: Group | None) -> None:
    """Raise a TreeMismatchError if trained `params` differ between ranks, and warn if only frozen ones do."""
    refuse_dtensor_shards(pipeline, params, group)
    # Not by catching the error of `compare_replicas`: a failed call closes the connections.
    if differences := find_differences("sync_grads", pipeline, params, group):
        if differences.keys() & drop_frozen(params):  # on a mesh, the other ranks may have found no difference
            compare_replicas(pipeline, drop_frozen(params), group)
        warn_caller(
            f"sync_grads: {next(iter(differences.values()))}; use the same seed or checkpoint on all ranks, or first "
            "call sync_params(broadcast(), module). Only frozen parameters differ. This is harmless if forward updates "
            'them, as Keras does with running statistics; check="off" skips the comparison',
            RuntimeWarning,
        )
