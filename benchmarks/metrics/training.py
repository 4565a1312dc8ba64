"""A small model that trains on two nodes of two ranks, in each of the ways to run a pipeline."""

from __future__ import annotations

import time
from typing import Any, Literal, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import ptcollect as pc
from benchmarks.harness.hooks import average_gradients

NODES, RANKS_PER_NODE = 2, 2
LAYERS, WIDTH = 4, 512
"""Each layer has 1 MiB. With many layers, gloo's CPU time per message makes even a short backward outlast the link."""
WARMUP = 2  # periods: the first connects, and in the second DDP rebuilds its buckets


class Case(NamedTuple):
    layout: Literal["call", "hook", "plain", "ddp", "nodes", "fsdp", "hsdp"]
    pipeline: str
    weights: str | None = None
    period: int = 1
    """The steps from one synchronization to the next."""


DILOCO = Case("nodes", "recipes.diloco(4)", period=4)


class Training:
    """A model and its optimizer. A baseline has no pipeline, but keeps the collectives that torch runs beside it."""

    def __init__(self, case: Case, mesh: DeviceMesh, backward_seconds: float = 0, *, is_baseline: bool = False) -> None:
        torch.manual_seed(0)
        layers = nn.Sequential(*(SleepingLayer(backward_seconds / LAYERS) for _ in range(LAYERS)))
        torch.manual_seed(1 + dist.get_rank())
        self._model = wrap_model(layers, case.layout, mesh, is_baseline=is_baseline)
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=1e-3)
        self._period = case.period
        self._called_pipeline: pc.Pipeline | None = None
        self._handle: Any = None
        if is_baseline:
            return
        pipeline = pc.parse(case.pipeline)
        if case.layout == "call":
            self._called_pipeline = pipeline
        elif case.layout == "hook":
            self._handle = pc.as_ddp_hook(pipeline, self._model)
            self._model.register_comm_hook(None, self._handle)
        else:
            group: Literal["nodes"] | None = "nodes" if case.layout == "nodes" else None
            self._handle = pc.attach(pipeline, self._model, self._optimizer, group=group, weights=case.weights)

    def run_period(self) -> float:
        """Train up to and including the next synchronization, and return the seconds per step."""
        dist.barrier()
        start = time.perf_counter()
        for _ in range(self._period):
            self._optimizer.zero_grad()
            self._model(torch.randn(2, WIDTH)).sum().backward()
            if self._called_pipeline is not None:
                average_gradients(self._called_pipeline, dict(self._model.named_parameters()))
            self._optimizer.step()
        return (time.perf_counter() - start) / self._period

    def read_metrics(self) -> dict[str, float]:
        return pc.metrics(totals=True) if self._handle is None else self._handle.metrics()


class SleepingLayer(nn.Linear):
    """Sleeps in backward, as a host does while its GPU computes, so that four ranks fit on two cores."""

    def __init__(self, seconds: float) -> None:
        super().__init__(WIDTH, WIDTH, bias=False)
        self._seconds = seconds

    def forward(self, x: Tensor) -> Tensor:
        output = super().forward(x)
        output.register_hook(lambda _: time.sleep(self._seconds))  # type: ignore[no-untyped-call]
        return output


def wrap_model(layers: nn.Sequential, layout: str, mesh: DeviceMesh, *, is_baseline: bool) -> Any:
    if layout in ("fsdp", "hsdp"):
        if layout == "fsdp":  # the pipeline replaces all collectives, so the baseline has one shard
            shape = (mesh.size(), 1) if is_baseline else (1, mesh.size())
            mesh = init_device_mesh("cpu", shape, mesh_dim_names=mesh.mesh_dim_names)["shard"]
        elif is_baseline:
            mesh = mesh["shard"]
        for module in (*layers, layers):
            fully_shard(module, mesh=mesh)
    elif layout == "nodes" or (layout in ("hook", "ddp") and not is_baseline):
        group = mesh.get_group("shard") if is_baseline else None
        return DistributedDataParallel(layers, process_group=group, bucket_cap_mb=1, init_sync=False)
    return layers


def build_mesh() -> DeviceMesh:
    return init_device_mesh("cpu", (NODES, RANKS_PER_NODE), mesh_dim_names=("replicate", "shard"))


def gather_from_ranks(value: Any) -> list[Any]:
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values
