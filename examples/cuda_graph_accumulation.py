"""Capture all micro-batches of a step in one CUDA graph, because `no_sync()` has no effect on a replay.

It needs a GPU for each rank. "CUDA graphs" in docs/gpu.md has the rules and limits of captures.

    torchrun --standalone --nproc-per-node 2 examples/cuda_graph_accumulation.py
"""

import os

import torch
import torch.distributed as dist

import ptcollect as pc

os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
stream = torch.cuda.Stream()
torch.cuda.set_stream(stream)  # DDP must be built and warmed up in a side stream

torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 1).to(device))
inputs = torch.zeros(32, 16, device=device)  # a graph reads from fixed addresses
WARMUP_STEPS = 11  # DDP needs 11 eager steps, and a plain module 3


def compute_loss(batch):
    return (model(batch) - batch.mean(1, keepdim=True)).square().mean()


def capture(function):
    """Record the kernels of `function`, and return a function that replays them."""
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=stream, capture_error_mode="thread_local"):
        function()
    return graph.replay


optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
handle = pc.attach("sqrt8", model, optimizer)
micro_batches = inputs.chunk(4)


def accumulate():
    optimizer.zero_grad(set_to_none=False)
    with handle.no_sync():
        for batch in micro_batches[:-1]:
            (compute_loss(batch) / 4).backward()
    (compute_loss(micro_batches[-1]) / 4).backward()


for step in range(32):
    inputs.copy_(torch.randn(32, 16))
    if step == WARMUP_STEPS:
        accumulate = capture(accumulate)
    accumulate()
    optimizer.step()

print(f"loss {compute_loss(inputs).item():.4f}")
del accumulate
dist.destroy_process_group()
