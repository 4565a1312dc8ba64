"""Measure how much of HSDP's communication overlaps backward, on two nodes behind a slow link. Needs root.

Each node has two gloo ranks. Layers sleep, as a host does while its GPU computes, so that four ranks fit on two cores.
On the CPU, stock FSDP2 blocks backward during each all-reduce; on CUDA, the all-reduce runs in a separate stream. Stock
FSDP2 is therefore measured both blocking and overlapped. The overlapped variant starts the same bf16 all-reduce
asynchronously from FSDP's all-reduce hook.

The exit code is 1 if less than half of the int8 pipeline's transfer overlaps backward.
"""

from __future__ import annotations

import argparse
import os
import time
from statistics import median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import ptcollect as pc
from benchmarks import netlab
from benchmarks.cluster.bounds import Bound
from benchmarks.faults.two_nodes import read_sent_bytes
from benchmarks.harness.figures import table
from benchmarks.harness.hooks import launch, save_result

NODES, RANKS_PER_NODE = 2, 2
LAYERS, WIDTH, BACKWARD_SECONDS = 12, 512, 0.9
MAX_EXPOSED_SHARE = 0.5
NO_UPLINK, BLOCKING, OVERLAPPED = "no uplink", "stock, blocking", "stock, overlapped"
LINES = {
    "bf16": 'chain(bucketize("512KiB"), compress("bf16"), average())',
    "int8": 'chain(error_feedback(), bucketize("512KiB"), compress("int8"), average())',
}
"""Each layer is a bucket, as a layer of Llama 8B is with the short names on a GPU."""
CONTENDERS = (NO_UPLINK, BLOCKING, OVERLAPPED, *LINES)


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor) -> Tensor:
        context.weight_gradient = torch.randn(WIDTH).to(weight.dtype).expand(weight.shape).contiguous()
        return x.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        time.sleep(BACKWARD_SECONDS / LAYERS)
        return gradient, context.weight_gradient


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(WIDTH, WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        return Sleep.apply(x, self.weight)


class Training:
    """An FSDP2 model and its optimizer, set up with one of the synchronization methods in `CONTENDERS`."""

    def __init__(self, name: str, mesh: DeviceMesh) -> None:
        self._model, self._works = nn.Sequential(*(Layer() for _ in range(LAYERS))), []
        self._replicas = mesh.get_group("replicate")
        policy = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
        for module in (*self._model, self._model):
            fully_shard(module, mesh=mesh["shard"] if name in (NO_UPLINK, OVERLAPPED) else mesh, mp_policy=policy)
        if name == OVERLAPPED:
            for layer in self._model:
                layer.set_all_reduce_hook(self._start_all_reduce)
        elif name in LINES:
            pc.attach(LINES[name], self._model)
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=0.0)

    def _start_all_reduce(self, gradient: Tensor) -> None:
        self._works.append(dist.all_reduce(gradient.clone(), group=self._replicas, async_op=True))

    def take_step(self) -> tuple[float, int]:
        """Take a training step, and return the duration of backward in seconds and the bytes sent to other nodes."""
        self._optimizer.zero_grad()
        loss = self._model(torch.ones(4, requires_grad=True)).sum()
        sent_before = read_sent_bytes(os.environ["GLOO_SOCKET_IFNAME"])
        dist.barrier()
        start = time.monotonic()
        loss.backward()
        while self._works:
            self._works.pop().wait()
        seconds = time.monotonic() - start
        self._optimizer.step()
        dist.barrier()
        return seconds, read_sent_bytes(os.environ["GLOO_SOCKET_IFNAME"]) - sent_before


def measure_contenders(repeats: int) -> dict[str, list[tuple[float, int]]]:
    """Run the compared methods in alternation, and return each one's (seconds, bytes) samples after a warm-up step."""
    mesh = init_device_mesh("cpu", (NODES, RANKS_PER_NODE), mesh_dim_names=("replicate", "shard"))
    trainings = {name: Training(name, mesh) for name in CONTENDERS}
    turns = [{name: training.take_step() for name, training in trainings.items()} for _ in range(1 + repeats)]
    return {name: [turn[name] for turn in turns[1:]] for name in CONTENDERS}


class Summary(NamedTuple):
    backward: float
    """Seconds; the median."""
    wire: float
    """The seconds that the bytes of a step occupy the link."""
    exposed: float
    """The share of `wire` by which backward is longer than without an uplink."""


def summarize_samples(samples: dict[str, list[tuple[float, int]]], link: str) -> dict[str, Summary]:
    summaries, alone = {}, median(seconds for seconds, _ in samples[NO_UPLINK])
    for name, steps in samples.items():
        backward, sent_bytes = map(median, zip(*steps, strict=True))
        wire = 8 * sent_bytes / netlab.bits_per_second(link)
        summaries[name] = Summary(backward, wire, (backward - alone) / wire)
    return summaries


def format_contenders(summaries: dict[str, Summary]) -> str:
    rows = (
        [name, f"{backward:.2f}", *(("", "") if name == NO_UPLINK else (f"{wire:.2f}", f"{100 * (1 - exposed):.0f} %"))]
        for name, (backward, wire, exposed) in summaries.items()
    )
    return table(["Contender", "Backward, s", "On the wire, s", "Hidden"], rows)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--link", default="80mbit", help="between the nodes, as tc writes it")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--save", action="store_true", help="update results/hsdp_link.json")
    args = parser.parse_args()
    netlab.exit_on_sigterm()
    layout = {"ranks": NODES * RANKS_PER_NODE, "ranks_per_node": RANKS_PER_NODE, "link": args.link}
    samples = launch(measure_contenders, args.repeats, **layout, pins=False, timeout=600)
    summaries = summarize_samples(samples, args.link)
    bound = Bound(
        "int8: share of the transfer that backward does not hide", summaries["int8"].exposed, MAX_EXPOSED_SHARE
    )
    print(format_contenders(summaries), bound, sep="\n")
    if args.save:
        save_result("hsdp_link", args.link, {"samples": samples, "bounds": [bound._asdict()]})
    return int(not bound.is_met)
