"""`attach`: any pipeline on any model, without a change to the training loop."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any, Literal, cast
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ptcollect.adapters.after_backward import AutomaticOverlap
from ptcollect.adapters.arguments import named
from ptcollect.adapters.attachment import Attachment
from ptcollect.adapters.conflicts import (
    find_peers,
    ranks_of,
    refuse_fsdp1_shards,
    refuse_hsdp,
    refuse_sharded_optimizer,
)
from ptcollect.adapters.ddp import as_ddp_hook
from ptcollect.adapters.ddp_control import disable_all_reduce, replace_all_reduce
from ptcollect.adapters.fsdp import sync_fsdp
from ptcollect.adapters.fsdp_modules import fsdp_modules
from ptcollect.adapters.fsdp_shards import ShardSync
from ptcollect.adapters.handle import Handle
from ptcollect.adapters.optimizer_steps import unwrap_optimizer
from ptcollect.adapters.overlap import align_replicas
from ptcollect.adapters.parameter_sync import ParameterSync
from ptcollect.adapters.start import comparable, replicated
from ptcollect.adapters.wrappers import find_ddps, find_fsdp1, register_wrapper
from ptcollect.codecs.codec import Codec
from ptcollect.compiling import eager
from ptcollect.errors import PipelineError, TreeMismatchError
from ptcollect.leaves.buffers import BufferChoice, find_ignored, select_buffers, select_replicated_buffers
from ptcollect.leaves.dtensors import is_dtensor
from ptcollect.leaves.gradients import on_gradient
from ptcollect.options import Group, Options, Peers
from ptcollect.parsing import parse
from ptcollect.runtime.process_groups import members_of
from ptcollect.stages.pipeline import Pipeline, check_pipeline
from ptcollect.step.shards import refuse_to_mix

ALONE = Peers(("this process",), "this process", "localhost:0/unused")
"""A group of one, which never connects to its store."""


def attach(
    pipeline: Pipeline | str,
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer] | None = None,
    *,
    group: Group | None = None,
    loss_scale: float | Callable[[], float] | None = None,
    check: Literal["every_step", "first", "off"] = "every_step",
    replicas: Literal["broadcast", "check", "trust"] = "broadcast",
    buffers: BufferChoice = None,
    weights: str | Codec | None = None,
    offload: bool = False,
) -> Attachment:
    """Synchronize `model` with `pipeline` from now on; the training loop stays as it is.

    With a gradient pipeline, gradients are averaged when ``backward()`` returns, as under DDP. It runs as DDP's
    communication hook, inside FSDP2 (see `sync_fsdp`), or on a plain module as `overlap` does.

    A parameter pipeline, such as DiLoCo, local SGD or gossip, runs after each ``optimizer.step()``, including those
    that a GradScaler skips. DDP's all-reduce over the same ranks is switched off.

    Call it on all ranks, after wrapping the model. Without a process group the pipeline runs in this process alone.

    Args:
        pipeline: a pipeline, or its text for `parse`.
        model: a module, which may be compiled, wrapped in DDP or sharded by FSDP2.
        optimizer: needed by parameter pipelines. Of several, the last one's steps are counted.
        group: the ranks to synchronize. None: all; with a gradient pipeline, those of DDP or FSDP2.
        loss_scale: see `RunOptions`; with `torch.amp.GradScaler`, ``scaler.get_scale``.
        check: see `RunOptions`.
        replicas: ``"broadcast"`` starts all ranks from the first one's model, as DDP does; see `overlap`.
        buffers: the buffers that parameter pipelines and `Attachment.finish` average; see `sync_params`.
        weights: a codec for FSDP2's all-gather; see `sync_fsdp`.
        offload: keep a parameter pipeline's state on the CPU; see `sync_params`.

    Returns:
        The handle. The pipeline stays attached until `Attachment.remove`, whether or not the handle is kept.

    Raises:
        TypeError: `model` is no module, or a parameter pipeline has no optimizer.
        PipelineError: the pipeline cannot run on this model and group, or one is attached there already.

    >>> import torch, ptcollect as pc
    >>> model = torch.nn.Linear(2, 1)
    >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    >>> handle = pc.attach(pc.recipes.diloco(2), model, optimizer)
    >>> for _ in range(3):
    ...     optimizer.zero_grad()
    ...     model(torch.ones(2)).backward()
    ...     optimizer.step()
    >>> handle.state["step"]
    3
    """
    pipeline = read_pipeline("attach", pipeline, model)
    if not isinstance(model, nn.Module):
        raise TypeError(f"attach(pipeline, model, optimizer): expected a module, got {type(model).__name__}")
    if replicas not in ("broadcast", "check", "trust"):
        raise ValueError(f'replicas: expected "broadcast", "check" or "trust", got {replicas!r}')
    select_buffers(model, buffers)  # report a wrong pattern now
    on_parameters, is_sharded = works_on_parameters(pipeline), bool(fsdp_modules(model))
    if offload and not on_parameters:
        raise TypeError(f"attach(offload=True) needs a parameter pipeline such as recipes.diloco(), got {pipeline!r}")
    if weights is not None and (on_parameters or not is_sharded or group is not None):
        raise TypeError("attach(weights=...) compresses FSDP2's all-gather: it needs a gradient pipeline and no group")
    with ExitStack() as undo:
        if group is None and not dist.is_initialized():
            group = _run_alone(model, undo)
        options: dict[str, Any] = {"group": group, "check": check, "loss_scale": loss_scale}
        Options.read(options)
        _refuse_conflicts(pipeline, model, group)
        adapter: Handle
        controller: Any = None
        if on_parameters:
            settings = {"buffers": buffers, "offload": offload}
            adapter = _attach_to_optimizer(pipeline, model, optimizer, options, settings, replicas, undo)
        elif is_sharded:
            if group is None:
                del options["group"]
            else:
                _align(pipeline, model, group, replicas)
            adapter = controller = sync_fsdp(pipeline, model, weights=weights, **options)
            undo.callback(controller.remove)
        elif (ddp := _find_whole_ddp(pipeline, model, group)) is not None:
            adapter, controller = as_ddp_hook(pipeline, ddp, **options), ddp
            undo.callback(replace_all_reduce(ddp, adapter))
        else:
            adapter = controller = _attach_to_gradients(pipeline, model, options, replicas, undo)
        handle = Attachment(adapter, model, buffers, controller, undo.pop_all())
    _register(handle, model)
    return handle


def read_pipeline(caller: str, pipeline: Pipeline | str, second: object = None) -> Pipeline:
    """Return `pipeline`, parsed if it is text; raise if it is none."""
    value: Any = parse(pipeline) if isinstance(pipeline, str) else pipeline
    check_pipeline(caller, value, second, takes="pipeline, ...")
    return cast("Pipeline", value)


def works_on_parameters(pipeline: Pipeline) -> bool:
    """Whether `attach` runs `pipeline` after the optimizer. Gossip on gradients would let the replicas drift apart."""
    if pipeline.works_on != "any":
        return pipeline.works_on == "parameters"
    return any(
        stage.works_on == "parameters" or stage.name in ("gossip_avg", "push_sum") for stage in pipeline.all_stages()
    )


def _attach_to_optimizer(
    pipeline: Pipeline,
    model: nn.Module,
    optimizer: Any,
    options: dict[str, Any],
    settings: dict[str, Any],
    replicas: str,
    undo: ExitStack,
) -> ParameterSync:
    optimizers = [unwrap_optimizer(each) for each in (optimizer if isinstance(optimizer, Sequence) else [optimizer])]
    if not optimizers or not all(isinstance(each, Optimizer) for each in optimizers):
        raise TypeError(
            f"attach({pipeline!r}, model, optimizer): the pipeline runs after optimizer.step(); expected a "
            f"torch.optim.Optimizer, got {type(optimizer).__name__}"
        )
    for each in optimizers:
        refuse_sharded_optimizer(pipeline, each, options["group"])
    refuse_hsdp("attach", pipeline, model, options["group"])
    _align(pipeline, model, options["group"], replicas)
    _disable_ddps(pipeline, model, options["group"], undo)
    scaler = getattr(options.pop("loss_scale"), "__self__", None)  # parameters are not scaled
    adapter = ParameterSync(pipeline, model, optimizers, options, settings)
    undo.callback(adapter.remove)
    if isinstance(scaler, torch.amp.GradScaler):
        adapter.companions["scaler"] = scaler
    return adapter


def _attach_to_gradients(
    pipeline: Pipeline, model: nn.Module, options: dict[str, Any], replicas: str, undo: ExitStack
) -> AutomaticOverlap:
    ignored = find_ignored(model)
    params = {name: param for name, param in comparable(named(model)).items() if id(param) not in ignored}
    if not pipeline.consensus:
        raise PipelineError(
            f"attach({pipeline!r}, ...): ranks would end with different gradients; use a pipeline that reaches "
            "consensus, such as ring_reduce(), or sync_grads if some parameters belong to one rank"
        )
    if any(map(is_dtensor, params.values())) or find_fsdp1(params.values()):
        raise PipelineError(
            "attach: under tensor parallelism or FSDP1, call sync_grads(pipeline, model) after backward"
        )
    _align(pipeline, model, options["group"], replicas)
    ddps = find_ddps(params.values())
    after_ddp = _disable_ddps(pipeline, model, options["group"], undo) < len(ddps)
    checks_drift = replicas != "trust" and options["check"] != "off"
    adapter = AutomaticOverlap(
        pipeline, params, None, {**options, "missing": "zeros"}, model, after_ddp=after_ddp, checks_drift=checks_drift
    )
    adapter.is_accumulating = lambda: not all(ddp.require_backward_grad_sync for ddp in ddps)
    undo.callback(adapter.remove)
    return adapter


def _align(pipeline: Pipeline, model: nn.Module, group: Group | None, replicas: str) -> None:
    ignored = find_ignored(model)
    tensors = {name: each for name, each in comparable(named(model)).items() if id(each) not in ignored}
    tensors |= select_replicated_buffers(model)
    dtensors = {name: each for name, each in tensors.items() if is_dtensor(each)}
    ranks = {dim.axis: dim.global_ranks for dim in members_of(group)}
    refuse_to_mix(pipeline, dtensors, replicated(pipeline, tensors, group), ranks)
    if replicas == "broadcast":
        with suppress(TreeMismatchError):  # comparing is far cheaper on a slow link, and DDP has broadcast already
            align_replicas(pipeline, tensors, group, "check")
            return
    align_replicas(pipeline, tensors, group, replicas)


def _find_whole_ddp(pipeline: Pipeline, model: nn.Module, group: Group | None) -> DistributedDataParallel | None:
    """Return the DDP module inside `model` whose hook can do all the work, if there is one."""
    ddp = next((each for each in model.modules() if isinstance(each, DistributedDataParallel)), None)
    if ddp is None or (group is not None and not ranks_of(ddp.process_group) <= _span(pipeline, group)):
        return None
    return ddp if {*map(id, model.parameters())} <= {*map(id, ddp.parameters())} else None


def _disable_ddps(pipeline: Pipeline, model: nn.Module, group: Group | None, undo: ExitStack) -> int:
    """Switch off the DDP modules that average over the ranks of `pipeline`, and return their number."""
    ddps = [ddp for ddp in find_ddps(model.parameters()) if ranks_of(ddp.process_group) == _span(pipeline, group)]
    own = {*map(id, model.parameters())}
    for ddp in ddps:
        outside = next((name for name, p in ddp.named_parameters() if p.requires_grad and id(p) not in own), None)
        if outside is not None:
            raise PipelineError(f"attach: the DDP around this model also averages {outside!r}; pass the DDP module")
        undo.callback(disable_all_reduce(ddp))
    return len(ddps)


def _span(pipeline: Pipeline, group: Group | None) -> frozenset[int]:
    """Return the global ranks whose models `pipeline` combines, directly or through others."""
    axes = {stage.axis for stage in pipeline.all_stages() if stage.sends}
    names = [name for name in getattr(group, "mesh_dim_names", None) or () if name in axes]
    if isinstance(group, DeviceMesh) and len(names) > 1:
        return frozenset(group[tuple(names)].mesh.flatten().tolist())
    return find_peers(pipeline, group)


def _run_alone(model: nn.Module, undo: ExitStack) -> Group:
    """Return a group of one, and guard against ranks that would each train by themselves unnoticed."""

    @eager
    def refuse_peers(*_: object) -> None:
        if (dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE", "1"))) > 1:
            raise PipelineError("attach: this is one of several ranks; call init_process_group() before attach")

    refuse_peers()
    param = next((param for param in model.parameters() if param.requires_grad), None)
    if param is not None and (hook := on_gradient(param, refuse_peers)) is not None:
        undo.callback(hook.remove)
    return ALONE


_attachments: WeakSet[Attachment] = WeakSet()


def _register(handle: Attachment, model: nn.Module) -> None:
    handles = vars(model).setdefault("_ptcollect_handles", [])  # keeps the handle alive as long as the model
    handles.append(handle)
    _attachments.add(handle)
    for each in filter(None, handles):
        if isinstance(each._adapter, ShardSync) and len(handles) > 1:
            each._adapter.expect_replicas()
    handle._undo.callback(handles.remove, handle)
    handle._undo.callback(_attachments.discard, handle)


def _refuse_conflicts(pipeline: Pipeline, model: nn.Module, group: Group | None) -> None:
    for module in model.modules():
        register_wrapper(module)
        if type(module).__name__ == "DeepSpeedEngine":
            raise PipelineError("attach: DeepSpeed reduces gradients itself and has no hook; use DDP or FSDP2")
    params = named(model)
    refuse_fsdp1_shards("attach", pipeline, params, group)
    ids = {id(param) for param in params.values() if param.requires_grad}
    for other in list(_attachments):
        if ids.isdisjoint(map(id, other._model.parameters())):
            continue
        if isinstance(other._adapter, ShardSync):
            repeats = group is None
        elif isinstance(other._adapter, ParameterSync) or works_on_parameters(pipeline):
            repeats = _span(other.pipeline, other._adapter._options["group"]) == _span(pipeline, group)
        else:
            repeats = group is not None or not fsdp_modules(model)
        if repeats:
            raise PipelineError(f"attach: {other!r} already synchronizes this model; call remove() on its handle first")
