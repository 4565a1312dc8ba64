"""Three plain PyTorch programs: `python -m benchmarks.jobs.loops flat|modules|tables float32|fp16|sqrt8`."""

from __future__ import annotations

import sys
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import ptcollect as pc
from benchmarks.jobs.meter import STEPS, Meter

WIDTH, BATCH_SIZE = 256, 64


def train_with_flat_all_reduce(wire_format: str) -> None:
    model, pipeline = build_block(), pc.parse("sqrt8")

    def average_gradients() -> None:
        gradients = [param.grad for param in model.parameters()]
        flat = parameters_to_vector(gradients)
        if wire_format == "sqrt8":
            flat = pipeline(flat)
        else:
            flat = flat.half() if wire_format == "fp16" else flat
            dist.all_reduce(flat)
            flat = flat.float() / dist.get_world_size()
        vector_to_parameters(flat, gradients)

    train(model, draw_vectors(), average_gradients)


def train_several_modules(wire_format: str) -> None:
    train(nn.Sequential(build_ddp_block(wire_format), build_ddp_block(wire_format)), draw_vectors())


def train_with_local_tables(wire_format: str) -> None:
    table = nn.Embedding.from_pretrained(draw_vectors(), freeze=False)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(table, ["weight"])
    train(nn.Sequential(table, build_ddp_block(wire_format)), torch.arange(BATCH_SIZE))


def build_block() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, 8 * WIDTH), nn.GELU(), nn.Linear(8 * WIDTH, WIDTH))


def build_ddp_block(wire_format: str) -> nn.Module:
    block = DistributedDataParallel(build_block())
    if wire_format == "sqrt8":
        pc.attach("sqrt8", block)
    elif wire_format == "fp16":
        block.register_comm_hook(None, fp16_compress_hook)
    return block


def draw_vectors() -> torch.Tensor:
    return torch.randn(BATCH_SIZE, WIDTH, generator=torch.Generator().manual_seed(dist.get_rank()))


def train(model: nn.Module, inputs: torch.Tensor, after_backward: Callable[[], None] = lambda: None) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    targets, meter = draw_vectors().flip(1), Meter()
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        after_backward()
        optimizer.step()
        meter.record_step(loss.item())


PROGRAMS = {"flat": train_with_flat_all_reduce, "modules": train_several_modules, "tables": train_with_local_tables}

if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    PROGRAMS[sys.argv[1]](sys.argv[2])
    dist.destroy_process_group()
