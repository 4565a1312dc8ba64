"""The parts "uses": direct calls, the DDP hook, and `attach` on every kind of model, beside float64."""

from __future__ import annotations

import copy
import functools

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

import ptcollect as pc
from benchmarks.report.contenders import CONTENDERS, SQRT_CODECS
from benchmarks.report.results import Verdict
from benchmarks.report.runner import PartRun
from benchmarks.report.verdicts import judge_kernels, judge_tensors
from benchmarks.report.workload import SIZES, build_model

_STEPS = 3
_DIRECT_CALLS = {
    "dense ring": (pc.chain(pc.bucketize(), pc.ring_reduce()), 1e-6),
    "sqrt8 average": (pc.chain(pc.bucketize(), pc.compress("sqrt8"), pc.average()), 0.03),
    "sqrt8 all-to-all": (pc.chain(pc.bucketize(), pc.compress("sqrt8"), pc.all_to_all_avg()), 0.03),
}
_FLOAT32_ERROR = 1e-4  # of a backward pass, beside float64
_SLEEP_CYCLES = 20_000_000


def check_uses(run: PartRun) -> None:
    is_tiny = run.results.workload.is_tiny
    leaf_sizes = (1, 7, 300, 2000) if is_tiny else (1, 7, 300, 65_537, 4_000_000)
    for title, (pipeline, bound) in _DIRECT_CALLS.items():
        run.check(f"direct call, {title}", _check_direct_call, pipeline, bound, leaf_sizes)
    uses = ["DDP", "plain"]
    if torch.__version__ >= "2.9":  # older releases cannot run a pipeline between shards
        uses += ["FSDP2", "HSDP"] if run.layout.nodes > 1 else ["FSDP2"]
    cases = [(use, name) for use in uses for name in ("dense", "sqrt8")]
    cases += [("hook", "ring"), ("hook", "readme")]
    cases += [("DDP", name) for name in (*SQRT_CODECS, "int8") if name != "sqrt8"]
    for use, name in cases:
        run.check(f"{use}, {CONTENDERS[name].title}", _check_gradients, use, name, "tiny" if is_tiny else "mini")
    run.check("kernels in use", judge_kernels)


def _check_direct_call(
    pipeline: pc.Pipeline, bound: float, leaf_sizes: tuple[int, ...], device: torch.device
) -> Verdict:
    """Average leaves that the GPU is still computing."""
    generator = torch.Generator().manual_seed(0)
    got = []
    expected = []
    for _ in range(_STEPS):
        stacks = [torch.randn(dist.get_world_size(), size, generator=generator).to(device) for size in leaf_sizes]
        torch.cuda._sleep(_SLEEP_CYCLES)  # a stream that does not wait for this one reads stale memory
        got += pipeline([stack[dist.get_rank()].clone() for stack in stacks])
        expected += [stack.double().mean(0) for stack in stacks]
    return judge_tensors(got, expected, bound, device)


def _check_gradients(use: str, name: str, size: str, device: torch.device) -> Verdict:
    """Compare the gradients with those of a float64 model that sees the batches of all ranks."""
    contender = CONTENDERS[name]
    reference = copy.deepcopy(build_model(size)).to(device, torch.float64)
    model = _wrap_model(use, copy.deepcopy(build_model(size)).to(device))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)  # the reference keeps its weights too
    handle = None
    if use == "hook":
        model.register_comm_hook(None, pc.as_ddp_hook(contender.pipeline, model))
    else:
        handle = pc.attach(contender.pipeline, model, optimizer)
    shape = (_STEPS, dist.get_world_size(), 2, SIZES[size].context + 1)
    tokens = torch.randint(SIZES[size].vocabulary, shape, generator=torch.Generator().manual_seed(0)).to(device)
    got = []
    expected = []
    for batches in tokens:
        optimizer.zero_grad()
        model(batches[dist.get_rank()]).backward()
        got += [param.grad.clone() for param in model.parameters()]
        optimizer.step()
        expected += torch.autograd.grad(reference(batches.flatten(0, 1)), list(reference.parameters()))
    if handle is not None:
        handle.remove()
    if use in ("FSDP2", "HSDP"):
        got = [grad.full_tensor() for grad in got]
    return judge_tensors(got, expected, max(contender.max_error, _FLOAT32_ERROR), device)


def _wrap_model(use: str, model: nn.Module) -> nn.Module:
    if use in ("hook", "DDP"):
        return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=4)
    if use in ("FSDP2", "HSDP"):
        from torch.distributed.fsdp import fully_shard  # only these checks pay for the slow import

        for module in (*model.blocks[:-1], model):  # the last of `blocks` is a norm
            fully_shard(module, mesh=_build_mesh(use))
    return model


@functools.cache
def _build_mesh(use: str) -> DeviceMesh:
    ranks = dist.get_world_size()
    if use == "HSDP":
        return init_device_mesh("cuda", (ranks // 2, 2), mesh_dim_names=("replicate", "shard"))
    return init_device_mesh("cuda", (ranks,), mesh_dim_names=("shard",))
