"""Average gradients and metrics in a custom training loop, without DistributedDataParallel.

Usage:

    python custom_loop.py                       # two CPU processes
    torchrun --nproc-per-node 4 custom_loop.py  # on GPUs, if there is one per process
"""

import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import ptcollect as pc


def train(device: torch.device) -> None:
    """Train a small regression model on this rank's data."""
    rank = dist.get_rank()
    torch.manual_seed(0)  # the same initial parameters on every rank
    model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    pipeline = pc.chain(pc.bucketize(), pc.shard(), pc.compress("sqrt8"), pc.all_to_all_avg())

    torch.manual_seed(1 + rank)  # different data on every rank
    for step in range(1, 41):
        inputs = torch.randn(32, 16).to(device)
        targets = inputs.sum(dim=1, keepdim=True)
        optimizer.zero_grad()
        loss = F.mse_loss(model(inputs), targets)
        loss.backward()

        grads = {name: param.grad for name, param in model.named_parameters()}
        # Returns the mean over all ranks. A gradient that is None on only some ranks counts as zeros there.
        grads = pipeline(grads, missing="zeros")
        for name, param in model.named_parameters():
            param.grad = grads.pop(name)  # keep no second reference, so that zero_grad() frees it
        optimizer.step()

        if step % 10 == 0:
            metrics = pc.average()({"loss": loss.item()})
            if rank == 0:
                print(f"step {step}: mean loss {metrics['loss']:.6f}")


def main() -> None:
    """Set up the process group and train."""
    device = torch.device("cpu")
    if "RANK" not in os.environ:  # not started by torchrun
        pc.spmd(train, ranks=2, timeout=None)(device)
        return

    if torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"]):
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
        dist.init_process_group("nccl", device_id=device)
    else:
        dist.init_process_group("gloo")
    train(device)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
