"""Write two custom stages, a map and a reducer, and chain them with built-in stages.

Usage:

    python custom_stage.py                       # two CPU processes
    torchrun --nproc-per-node 4 custom_stage.py  # on GPUs, if there is one per process
"""

import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import ptcollect as pc


def clip_values(grads: dict[str, torch.Tensor | None]) -> dict[str, torch.Tensor | None]:
    """Clip every element to [-1, 1]. `pc.stateless` turns this pure function into a stage."""
    # Frozen and unused parameters have no gradient.
    return {name: None if grad is None else grad.clamp(-1, 1) for name, grad in grads.items()}


@pc.reducer(pointwise=True)  # it treats each element alone, so each leaf can keep its own scales
async def direct_avg(bucket: torch.Tensor, comm: pc.Comm) -> torch.Tensor:
    """Send a flat bucket to every other rank in one exchange, and return the mean."""
    peers = [rank for rank in range(comm.size) if rank != comm.rank]
    packet = comm.encode(bucket)  # applies the codec of pc.compress
    packets = await comm.exchange(send=dict.fromkeys(peers, packet), recv=dict.fromkeys(peers, bucket.numel()))
    packets[comm.rank] = packet
    # Every rank adds the same packets in the same order, so the results are bitwise identical.
    return sum(comm.decode(packets[rank]) / comm.size for rank in range(comm.size))


def train(device: torch.device) -> None:
    """Train a small regression model on this rank's data."""
    rank = dist.get_rank()
    torch.manual_seed(0)  # the same initial parameters on every rank
    model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    pipeline = pc.chain(pc.stateless(clip_values), pc.bucketize(), pc.shard(), pc.compress("sqrt8"), direct_avg())

    torch.manual_seed(1 + rank)  # different data on every rank
    for step in range(1, 41):
        inputs = torch.randn(32, 16).to(device)
        targets = inputs.sum(dim=1, keepdim=True)
        optimizer.zero_grad()
        loss = F.mse_loss(model(inputs), targets)
        loss.backward()
        pc.sync_grads(pipeline, model)  # runs the pipeline and writes the result to each .grad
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
