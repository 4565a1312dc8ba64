"""`overlap`: gradient synchronization that overlaps with the backward pass, without DDP."""

from __future__ import annotations

from typing import Literal

from ptcollect.adapters.model.arguments import Parameters, read_gradient_pipeline
from ptcollect.adapters.model.conflicts import refuse_fsdp1_shards, refuse_inner_ddp, refuse_meta_parameters
from ptcollect.adapters.model.layout import describe_model
from ptcollect.adapters.model.replicas import align_replicas
from ptcollect.adapters.model.rules import check_model_rules
from ptcollect.adapters.plain.overlap_handle import Overlap
from ptcollect.errors import PipelineError
from ptcollect.foundation.compiling import eager
from ptcollect.foundation.leaves.buffers import select_buffers, select_replicated_buffers
from ptcollect.foundation.leaves.dtensors import is_dtensor
from ptcollect.foundation.options import Group, LossScale, Options, RunOptions
from ptcollect.foundation.state.layout import State
from ptcollect.stages.pipeline import Pipeline


@eager
def overlap(
    pipeline: Pipeline | str,
    module_or_params: Parameters,
    state: State | None = None,
    *,
    group: Group | None = None,
    check: Literal["every_step", "first", "off"] = "every_step",
    loss_scale: LossScale | None = None,
    replicas: Literal["check", "broadcast", "trust"] = "check",
) -> Overlap:
    r"""Overlap gradient synchronization with the backward pass, as DDP does, but with any pipeline and without DDP.

    .. math:: \text{grad}_p \leftarrow \text{pipeline}(\text{grad})_p

    The communication thread sends each bucket as soon as its gradients are ready. Results are bitwise identical to
    `sync_grads` after backward: a gradient that is missing on some ranks counts as zeros there, and one that is missing
    on all ranks is left unchanged.

    The result is always that of the gradients as they are at ``wait()``. Sending starts early on the assumption that a
    step repeats the previous one: as many backward passes, and no change to the gradients before ``wait()``. A step
    that differs is sent a second time, so `sync_grads` is faster if most steps differ. The used parameters may change
    freely. On a GPU, an edit through ``.data`` is not noticed.

    Args:
        pipeline: a gradient pipeline or its text. It starts only after backward if it first needs the whole tree,
            as with a leading `clip_by_global_norm`, or if it uses some mesh dims only for a subset of the leaves or for
            a norm.
        module_or_params: as for `sync_grads`.
        state: the state to resume from; None: the initial state.
        group: the ranks to synchronize; None: all.
        check: see `RunOptions`.
        loss_scale: the `torch.amp.GradScaler`, if the loss is scaled; see `RunOptions`.
        replicas: how to handle parameters and buffers that differ between ranks at the start. ``"check"`` raises,
            ``"broadcast"`` copies those of rank 0, and ``"trust"`` skips the comparison.

    Returns:
        A handle: `Overlap.wait` before each optimizer step, or ``with handle: loss.backward()``.

    Raises:
        PipelineError: the pipeline reaches no consensus or works on parameters.
        TreeMismatchError: the replicas differ; the message names the first parameter that does.

    >>> import torch, ptcollect as pc
    >>> model = torch.nn.Linear(2, 1, bias=False)
    >>> handle = pc.overlap(pc.chain(pc.bucketize(), pc.ring_reduce()), model)
    >>> with handle.no_sync():  # gradients accumulate
    ...     model(torch.ones(1, 2)).sum().backward()
    >>> model(torch.ones(1, 2)).sum().backward()
    >>> handle.wait()
    >>> model.weight.grad
    tensor([[2., 2.]])
    >>> handle.remove()
    """
    pipeline = read_gradient_pipeline("overlap", pipeline, module_or_params)
    layout = describe_model(module_or_params)
    module, params = layout.module, layout.parameters
    refuse_inner_ddp(pipeline, layout, group)
    if not pipeline.consensus:
        raise PipelineError(
            f"overlap({pipeline.as_typed}, ...): ranks would end with gradients that are not bitwise identical, so the "
            "replicas would drift apart; use a pipeline that gives all ranks the same result, such as average()"
        )
    options: RunOptions = {"group": group, "check": check, "loss_scale": loss_scale, "missing": "zeros"}
    Options.read(options, reads_scale=False)
    refuse_fsdp1_shards("overlap", pipeline, layout, group)
    if module is not None and replicas == "broadcast":
        buffers = select_buffers(module, copies=True)
    else:
        buffers = select_replicated_buffers(module)
    cut = next((name for name, p in params.items() if is_dtensor(p)), None)
    if cut is not None:
        raise PipelineError(
            f"overlap({pipeline.as_typed}, ...): parameter {cut!r} is a DTensor, which overlap does not support; under "
            'FSDP2, use sync_fsdp(pipeline, model, mesh["replicate"]), and otherwise call sync_grads after backward'
        )
    refuse_meta_parameters("overlap", params)
    check_model_rules(pipeline, layout, group)
    align_replicas(pipeline, layout.plain_parameters | buffers, group, replicas)
    handle = Overlap(pipeline, params, state, options, module)
    handle.drift.is_enabled &= replicas != "trust"
    handle.watch_steps(f"overlap({pipeline.as_typed})", module, params)
    return handle
