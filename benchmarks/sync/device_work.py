"""Count the GPU work of a DDP step of GPT-2 small, on 2 ranks of the emulated device. Needs 12 GB of memory.

Each torch operator counts as one kernel launch, which gives a lower bound for CUDA. Memory traffic is the size of all
operands and results, ignoring caches, as a multiple of the gradients' size. Every result includes DDP's own copies. No
time is measured.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.harness.hooks import launch, save_result, wrap_in_ddp
from benchmarks.harness.model_shapes import describe_gpt2
from ptcollect.kernels import gpu
from tests.support import emulated_gpu, emulated_nccl, emulated_triton

SHAPES = list(describe_gpt2().values())
ROWS = ("ddp", "fp16", "ring", "bf16", "bf16+triton", "int8", "int8+triton", "low_rank")


class InjectGradient(torch.autograd.Function):
    """Produces a parameter's gradient without adding to the emulated GPU's kernel count."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, param: Tensor, noise: Tensor) -> Tensor:
        ctx.gradient = noise[: param.numel()].view(param.shape)
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, dx: Tensor) -> tuple[Tensor, Tensor, None]:
        return dx, emulated_gpu.to_device(ctx.gradient.clone()), None


class Model(nn.Module):
    def __init__(self, noise: Tensor) -> None:
        super().__init__()
        self.noise = noise
        self.weights = nn.ParameterList(torch.zeros(shape, device=emulated_gpu.DEVICE) for shape in SHAPES)

    def forward(self, x: Tensor) -> Tensor:
        for weight in self.weights:
            x = InjectGradient.apply(x, weight, self.noise)
        return x


def count_step(hook: str, noise: Tensor) -> dict[str, Any]:
    """Return the host synchronizations, kernel launches and memory traffic of the second step, by source line."""
    ddp, one = wrap_in_ddp(Model(noise), hook, bucket_view=False), torch.ones((), device=emulated_gpu.DEVICE)
    counters = {"syncs": emulated_gpu.syncs, "launches": emulated_gpu.kernels, "traffic": emulated_gpu.moved}
    for _ in range(2):
        ddp.zero_grad()
        loss = ddp(one)
        for counter in counters.values():
            counter.clear()
        loss.backward(one)
    size = sum(param.nbytes for param in ddp.parameters())
    traffic = {line: moved / size for line, moved in emulated_gpu.moved.items()}
    return {**{name: dict(each) for name, each in counters.items()}, "traffic": traffic}


def count_rows(rows: list[str]) -> dict[str, dict[str, Any]]:
    rank, store = dist.get_rank(), dist.PrefixStore("emulated", dist.group.WORLD.get_group_store())
    dist.barrier()
    dist.destroy_process_group()
    emulated_nccl.install()
    dist.init_process_group(emulated_nccl.BACKEND, store=store, rank=rank, world_size=2)
    noise, counts = torch.randn(SHAPES[0], generator=torch.Generator().manual_seed(rank)).view(-1), {}
    stand_ins = {"run_hop": emulated_triton.run_hop, "sum_packets": emulated_triton.sum_packets}
    for row in rows:
        hook, _, fused = row.partition("+")
        triton = mock.patch.multiple(gpu, is_available=lambda _: True, **stand_ins)
        with triton if fused else contextlib.nullcontext():
            counts[row] = count_step(hook, noise)
        gc.collect()
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--lines", action="store_true", help="show the lines that contribute most")
    parser.add_argument("--save", action="store_true", help="update results/device_work.json")
    args = parser.parse_args()
    for row, counts in launch(count_rows, args.only).items():
        totals = {name: round(sum(by_line.values()), 2) for name, by_line in counts.items()}
        print(row, totals)
        for name, by_line in counts.items() if args.lines else ():
            print(f"  {name}:", *(f"{line} {by_line[line]:.3g}," for line in sorted(by_line, key=by_line.get)[:-13:-1]))
        if args.save:
            save_result("device_work", row, totals)
