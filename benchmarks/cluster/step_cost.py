"""Measure the host-side cost of one training step on rank 0, in a forked process with mocked NCCL, gloo and Triton."""

from __future__ import annotations

import gc
import itertools
import math
import re
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ptcollect as pc
from benchmarks.cluster import stand_ins
from benchmarks.cluster.forking import run_forked
from benchmarks.cluster.null_device import DEVICE, register_device
from benchmarks.harness.hooks import wrap_in_ddp
from benchmarks.harness.model_shapes import MODELS, build_skeleton

TORCH_METHODS = {"DDP": "ddp", "fp16 hook": "fp16", "PowerSGD hook": "powersgd"}
"""Their names in `harness.hooks`."""
TORCHFT = "torchft fp8"
TORCHFT_ROW = 2048  # elements that share a scale
MIN_SAMPLES, MAX_SAMPLES = 2, 11


@dataclass(frozen=True)
class StepCost:
    """The cost that synchronization adds to a warmed-up step. Counts are exact; times are the minimum of a few runs."""

    ms: float
    """CPU time."""
    first_ms: float
    """CPU time of the first step."""
    total_ms: float
    """CPU time, including that of the model alone."""
    python: int
    """Calls of Python functions."""
    launches: int
    """NCCL launches, which run one after another."""
    p2p: int
    """Sends and receives issued from Python."""
    kernels: int
    """Launches of torch's operators and of Triton kernels."""
    host_reads: int
    """Waits of the host for the device."""
    control: int
    """Blocking rounds over gloo."""
    uplink: float
    """Bytes that leave a node, in sizes of the float32 gradient."""
    peers: int
    """Point-to-point connections of NCCL, since the start."""
    sockets: int
    """Connections of the private gloo group, since the start."""
    communicators: int
    """Private NCCL communicators, since the start."""


def run_torchft_hook(stream, bucket):  # DDP rejects annotations that are strings
    from torchft.collectives import allreduce_quantized

    buffer = rows = bucket.buffer()
    if len(buffer) > TORCHFT_ROW:
        rows = buffer[: len(buffer) // TORCHFT_ROW * TORCHFT_ROW].view(-1, TORCHFT_ROW)
    work = allreduce_quantized([rows], dist.ReduceOp.AVG, dist.group.WORLD, stream)
    return work.get_future().then(lambda _: buffer)


def synchronize_model(model: nn.Module, optimizer: torch.optim.Optimizer | None, method: str) -> nn.Module:
    """Apply the synchronization method named `method` to `model`, and return the model or its DDP wrapper."""
    if method in TORCH_METHODS:
        return wrap_in_ddp(model, TORCH_METHODS[method], bucket_view=False)
    if method == "diloco":  # every step ends a round
        pc.attach(pc.recipes.diloco(1), model, optimizer, replicas="trust")
        return model
    layout, _, text = method.partition(" ")
    if layout == "fsdp":
        mesh = init_device_mesh(DEVICE, (dist.get_world_size(),))
        blocks = [module for name, module in model.named_modules() if re.search(r"\b(h|layer\w)\.\d+$", name)]
        for module in (*blocks, model):
            fully_shard(module, mesh=mesh)
        if text:
            pc.attach(text, model, replicas="trust")
        return model
    ddp = wrap_in_ddp(model, "ddp", bucket_view=False)
    if method == TORCHFT:
        ddp.register_comm_hook(torch.Stream(DEVICE), run_torchft_hook)
    else:
        pc.attach(method, ddp, replicas="trust")
    return ddp


def read_counters(device_counters: dict[str, Any]) -> Counter[str]:
    """Return the operation counts so far, and this thread's CPU time excluding the time spent in mocks."""
    counters = stand_ins.counts.copy()
    excluded = device_counters["shape_nanoseconds"].value + counters["stand_in_nanoseconds"]
    counters["ms"] = (time.thread_time_ns() - excluded) / 1e6
    counters["kernels"] = device_counters["launches"].value + counters["triton"]
    counters["host_reads"] = device_counters["host_reads"].value
    return counters


class Training:
    """A model on the mock device, synchronized by `method`, or unsynchronized if `is_alone`."""

    def __init__(self, name: str, method: str, read: Callable[[], Counter[str]], *, is_alone: bool = False) -> None:
        model = build_skeleton(MODELS[name](), DEVICE)
        self._optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=True) if method == "diloco" else None
        self._model = model if is_alone else synchronize_model(model, self._optimizer, method)
        self._input, self._read = torch.zeros((), device=DEVICE), read

    def take_step(self) -> Counter[str]:
        """Take one training step, and return the increase of each counter."""
        self._model.zero_grad()
        before = self._read()
        self._model(self._input).backward()
        if self._optimizer is not None:
            self._optimizer.step()
        return self._read() - before

    def count_python_calls(self) -> int:
        """Take one training step, and return the number of Python function calls that it made."""
        calls = itertools.count()
        sys.setprofile(lambda frame, event, _: event == "call" and next(calls))
        try:
            self.take_step()
        finally:
            sys.setprofile(None)
        return next(calls)


def _measure_here(library: Path, name: str, world: int, method: str, seconds: float) -> StepCost:
    read = partial(read_counters, register_device(library))
    torch.autograd.set_multithreading_enabled(False)  # so that one thread's clock sees everything
    stand_ins.install_triton()
    stand_ins.join_job(world)

    alone = Training(name, method, read, is_alone=True)
    baseline = min((alone.take_step() for _ in range(5)), key=lambda step: step["ms"])
    training = Training(name, method, read)
    gc.collect()
    gc.freeze()
    first = training.take_step()
    training.take_step()  # DDP rebuilds its buckets in the second step
    samples, deadline = [], time.thread_time() + seconds
    while len(samples) < MIN_SAMPLES or (len(samples) < MAX_SAMPLES and time.thread_time() < deadline):
        samples.append(training.take_step())

    def find_excess(key: str) -> float:
        return min(sample[key] for sample in samples) - baseline[key]

    return StepCost(
        **{key: find_excess(key) for key in ("ms", "launches", "p2p", "kernels", "host_reads", "control")},
        first_ms=first["ms"] - baseline["ms"],
        total_ms=find_excess("ms") + baseline["ms"],
        python=training.count_python_calls() - alone.count_python_calls(),
        uplink=find_excess("uplink") / (4 * sum(map(math.prod, MODELS[name]().values()))),
        peers=len(stand_ins.nccl_peers),
        sockets=len(stand_ins.gloo_sockets),
        communicators=stand_ins.counts["communicators"],
    )


def measure_step(library: Path, name: str, world: int, method: str, seconds: float = 0.5) -> StepCost:
    """Measure one case in a forked process.

    Args:
        library: from `compile_device`.
        name: a key of `MODELS`.
        world: the number of ranks.
        method: a key of `TORCH_METHODS`, `TORCHFT`, ``diloco``, ``fsdp``, ``fsdp TEXT``, or a text for `pc.parse`,
            which runs under DDP.
        seconds: the CPU time after which no further step is sampled.
    """
    return run_forked(f"{name}, {world} ranks, {method}", partial(_measure_here, library, name, world, method, seconds))
