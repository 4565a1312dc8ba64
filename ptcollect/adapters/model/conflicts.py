"""Checks for conflicts between a pipeline and the wrappers or attachments that already average or shard a model.

A conflict depends on process groups. A wrapper that averages over other ranks is part of a hierarchy. One that averages
over the pipeline's ranks wastes traffic, and one that shards over them corrupts the model.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from ptcollect.adapters.model.deepspeed import SWITCH_TO_FSDP2, check_deepspeed
from ptcollect.adapters.model.layout import Claim, ModelLayout, find_ddp_ranks, find_routes
from ptcollect.adapters.model.ranks import find_peers, ranks_of
from ptcollect.engine.call.shards import check_shards_not_averaged
from ptcollect.engine.distributed.process_groups import members_of
from ptcollect.errors import PipelineError, warn_caller
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.leaves.modules import ddp_of
from ptcollect.foundation.leaves.tree import Leaves
from ptcollect.foundation.options import Group
from ptcollect.foundation.torch_internals.models import ddp_steps_in_backward
from ptcollect.foundation.torch_internals.optimizers import is_zero
from ptcollect.stages.pipeline import Pipeline

MARK_RANK_LOCAL = (
    "If each rank has its own, such as experts or a head for its own classes, mark it with "
    "DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, names)"
)
_USE_THE_HOOK = (
    "register the pipeline as DDP's communication hook instead,\n"
    "    ddp.register_comm_hook(None, pc.as_ddp_hook(pipeline, ddp))\n"
)
_WRAP_FIRST = (
    "call attach after wrapping the model, not before:\n"
    "    ddp = DistributedDataParallel(model)\n"
    "    handle = pc.attach(pipeline, ddp, optimizer)"
)
_CONFINE_DDP = (
    "build DDP with a process_group that excludes the ranks that the pipeline synchronizes with, or use "
    'pc.attach(..., group="nodes")'
)
_FIXES = {
    "DDP": "use pc.attach(pipeline, ddp, optimizer), which replaces DDP's all-reduce",
    "FSDP": "use pc.attach(pipeline, model, optimizer), which replaces FSDP's gradient averaging",
    "FullyShardedDataParallel": (
        'restrict FSDP to the shard dim of the mesh: call fully_shard(module, mesh=mesh["shard"]) on every module'
    ),
}


def check_conflicts(caller: str, pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> None:
    """Warn if a wrapper such as DDP has already averaged this step's gradients over the ranks of `pipeline`.

    Raises:
        PipelineError: it would mix shards, DeepSpeed would spoil its result, or `sync_grads` was given the very DDP
            module that has averaged.
    """
    if not pipeline.communicates:
        return
    refuse_fsdp1_shards(caller, pipeline, layout, group)
    if caller == "sync_params" and pipeline.works_on != "parameters":
        return  # a broadcast or a single average does not try to save traffic
    check_deepspeed(caller, pipeline, layout, group)
    averagers = [wrapper for wrapper in layout.wrappers if wrapper.is_running and wrapper.averages]
    ranks = find_peers(pipeline, group) if averagers else frozenset()
    for wrapper in averagers:
        if not ranks or not ranks <= wrapper.averages:
            continue
        if caller == "sync_grads" and wrapper.module is ddp_of(layout.module):
            raise PipelineError(
                f"sync_grads({pipeline.as_typed}, ddp): DDP has averaged these gradients already; {_USE_THE_HOOK}"
                "or run forward and backward within ddp.no_sync()"
            )
        if len(ranks) > 1:
            has_local_steps = pipeline.works_on == "parameters"
            cost = "every step still communicates and no traffic is saved" if has_local_steps else "they are sent twice"
            owner, fix = f"{caller}({pipeline.as_typed}, ...)", _FIXES[wrapper.kind]
            if wrapper.kind == "DDP" and ranks < wrapper.averages:
                fix = _CONFINE_DDP
            elif wrapper.kind == "DDP":
                claims = [claim for claim in layout.claims if claim.ranks == ranks]
                if claims:
                    owner, fix = claims[0].owner, _WRAP_FIRST
            warn_caller(
                f"{owner}: {wrapper.kind} averages the gradients over the same ranks at every step, so {cost}; {fix}",
                RuntimeWarning,
            )
            return


def warn_of_replaced_ddp(owner: str, layout: ModelLayout) -> None:
    """Warn that a gradient pipeline is about to switch DDP off, because it cannot be DDP's communication hook."""
    message = (
        f"{owner}: expected one DDP wrapper, got a module inside or around DDP, so DDP is switched off. It no longer "
        "broadcasts buffers, and its no_sync() must enclose backward and pauses the whole model. Call attach once for "
        "each DDP wrapper instead"
    )
    wrapped = {id(param) for ddp in layout.ddps for param in ddp.parameters()}
    if outside := [name for name, param in layout.unmanaged.items() if id(param) not in wrapped]:
        message += (
            f". Parameters outside DDP, such as {outside[0]!r}, are treated as replicas: by default, the first rank's "
            f"values overwrite the others'. {MARK_RANK_LOCAL}"
        )
    warn_caller(message, RuntimeWarning)


def refuse_second_attachment(claim: Claim, layout: ModelLayout) -> None:
    """Raise a PipelineError if another attachment already synchronizes the model in the way that `claim` describes."""
    for other in layout.claims:
        levels = {claim.level, other.level}
        # One pipeline at each level of gradients; local steps may be nested in anything over other ranks.
        has_same_ranks = "shards" not in levels and claim.ranks == other.ranks
        repeats = has_same_ranks if "weights" in levels else len(levels) == 1
        if repeats:
            raise PipelineError(
                f"attach: {other.owner} already synchronizes this model; call remove() on its handle first"
            )


def refuse_unsent(wrapper: str, averaged: Iterable[Tensor], sent: Leaves, named: Iterable[tuple[str, Tensor]]) -> None:
    """Raise a PipelineError unless all trained parameters that `wrapper` has `averaged` so far will be `sent`."""
    ids = set(map(id, sent.values()))
    param = next((param for param in averaged if param.requires_grad and id(param) not in ids), None)
    if param is not None:
        names = (repr(name) for name, each in named if each is param)
        description = next(names, f"one of the shape {tuple(param.shape)}")
        raise PipelineError(
            f"expected to send all parameters that {wrapper} averages, because its all-reduce is switched off, but it "
            f"also averages {description}, which is outside the module that was passed, or was marked as ignored too "
            "late; pass the outermost module, and mark parameters before wrapping"
        )


def refuse_meta_parameters(caller: str, params: Leaves) -> None:
    """Raise a PipelineError for a trained meta parameter, whose gradient hook would not survive its materialization."""
    meta_names = (name for name, param in params.items() if param.is_meta and param.requires_grad)
    if name := next(meta_names, None):
        raise PipelineError(
            f"{caller}: expected parameters with values, but {name!r} is on the meta device, and the tensor that "
            f"replaces it would not be synchronized; call {caller} after to_empty() and after loading the weights"
        )


def refuse_sharded_optimizer(pipeline: Pipeline, optimizer: Any, group: Group | None) -> None:
    """Raise a PipelineError if ZeRO shards `optimizer` over ranks that are to take local steps."""
    if not is_zero(optimizer):
        return
    shared = ranks_of(optimizer.process_group) & find_peers(pipeline, group)
    if len(shared) > 1:
        raise PipelineError(
            f"attach({pipeline.as_typed}, ...): ZeroRedundancyOptimizer expects equal gradients on ranks "
            f"{sorted(shared)}, and with local steps each parameter would learn from one rank's data; use a plain "
            'optimizer, or a gradient pipeline such as "sqrt8"'
        )


def refuse_dtensor_shards(pipeline: Pipeline, tensors: Leaves, group: Group | None) -> None:
    """Raise a PipelineError if `pipeline` would combine different shards of a DTensor. Each call checks this too."""
    if dtensors := {name: each for name, each in tensors.items() if is_dtensor(each)}:
        ranks = {dim.axis: dim.global_ranks for dim in members_of(group)}
        check_shards_not_averaged(pipeline, dtensors, find_routes(pipeline, tensors, group), ranks)


def refuse_fsdp1_shards(caller: str, pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> None:
    """Raise a PipelineError if `pipeline` would combine different shards of an FSDP1 model."""
    fsdps = [wrapper for wrapper in layout.wrappers if wrapper.kind == "FullyShardedDataParallel"]
    for fsdp in fsdps:
        mixed = find_peers(pipeline, group) & fsdp.shards
        if len(mixed) > 1:
            fix = SWITCH_TO_FSDP2
            if fsdp.shards < ranks_of(dist.group.WORLD):
                fix = f'pass the ranks that hold the same shard, as in group=mesh["replicate"], or {fix}'
            raise PipelineError(
                f"{caller}({pipeline.as_typed}, ...): FullyShardedDataParallel gives the ranks {sorted(mixed)} "
                f"different shards, and the pipeline would mix them; {fix}"
            )


def refuse_inner_ddp(pipeline: Pipeline, layout: ModelLayout, group: Group | None) -> None:
    """Raise a PipelineError if `overlap` is given a module with a DDP that averages over the same ranks."""
    if layout.module is None:
        return
    for ddp in layout.module.modules():
        if isinstance(ddp, DistributedDataParallel) and find_peers(pipeline, group) <= find_ddp_ranks(ddp):
            raise PipelineError(
                f"overlap({pipeline.as_typed}, ddp): DDP averages these gradients itself; {_USE_THE_HOOK}or do not "
                "wrap the model in DDP"
            )


def refuse_optimizer_in_backward(ddps: Iterable[DistributedDataParallel]) -> None:
    """Raise a PipelineError if one of `ddps`, whose all-reduce a pipeline replaces or follows, steps in its hook."""
    if any(map(ddp_steps_in_backward, ddps)):
        raise PipelineError(
            "attach: DDP runs the optimizers of _apply_optimizer_in_backward within its own all-reduce, so they would "
            "not step, or step without the pipeline; remove that call, and use optimizer.step() after backward"
        )
