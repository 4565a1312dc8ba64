"""Shard the optimizer state over the ranks, as in ZeRO stage 1.

Each parameter has one owner, which receives the mean gradient, updates the parameter and broadcasts it. Parameters are
not split, so this also works for optimizers that need whole matrices, such as Muon (--optimizer Muon).

Usage:

    python sharded_optimizer.py                       # two CPU processes
    torchrun --nproc-per-node 4 sharded_optimizer.py  # on GPUs, if there is one per process
"""

import argparse
import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import ptcollect as pc

# Muon's default momentum of 0.95 overshoots in a run as short as this one.
OPTIMIZER_OPTIONS = {"AdamW": {"lr": 0.01}, "Muon": {"lr": 0.1, "momentum": 0.7}}


def assign_owners(model: nn.Module, world_size: int) -> dict[int, dict[str, nn.Parameter]]:
    """Return ``{rank: {name: parameter}}``, with the parameters assigned round-robin."""
    shards: dict[int, dict[str, nn.Parameter]] = {}
    for index, (name, param) in enumerate(model.named_parameters()):
        shards.setdefault(index % world_size, {})[name] = param
    return shards


def train(device: torch.device, optimizer_name: str) -> None:
    """Train a small regression model on this rank's data."""
    rank = dist.get_rank()
    torch.manual_seed(0)  # the same initial parameters on every rank
    model = nn.Sequential(
        nn.Linear(16, 32, bias=False),  # Muon accepts only matrices
        nn.ReLU(),
        nn.Linear(32, 32, bias=False),
        nn.ReLU(),
        nn.Linear(32, 1, bias=False),
    ).to(device)

    shards = assign_owners(model, dist.get_world_size())
    local_params = list(shards.get(rank, {}).values())  # may be empty if there are more ranks than parameters
    optimizer_class = getattr(torch.optim, optimizer_name)
    optimizer = optimizer_class([{"params": local_params}], **OPTIMIZER_OPTIONS[optimizer_name])

    # The pattern "1.*" selects the leaves of shards[1].
    scatter = pc.partition({f"{owner}.*": pc.chain(pc.bucketize(), pc.gather_avg(owner)) for owner in shards})
    gather = pc.partition({f"{owner}.*": pc.chain(pc.bucketize(), pc.broadcast(owner)) for owner in shards})

    torch.manual_seed(1 + rank)  # different data on every rank
    for step in range(1, 41):
        inputs = torch.randn(32, 16).to(device)
        targets = inputs.sum(dim=1, keepdim=True)
        model.zero_grad()  # optimizer.zero_grad() would clear only this rank's shard
        loss = F.mse_loss(model(inputs), targets)
        loss.backward()

        pc.sync_grads(scatter, shards, donate=True)
        optimizer.step()
        pc.sync_params(gather, shards, donate=True)

        if step % 10 == 0:
            metrics = pc.average()({"loss": loss.item()})
            if rank == 0:
                print(f"step {step}: mean loss {metrics['loss']:.6f}")


def main() -> None:
    """Set up the process group and train."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--optimizer", choices=OPTIMIZER_OPTIONS, default="AdamW")
    args = parser.parse_args()

    device = torch.device("cpu")
    if "RANK" not in os.environ:  # not started by torchrun
        pc.spmd(train, ranks=2, timeout=None)(device, args.optimizer)
        return

    if torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"]):
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
        dist.init_process_group("nccl", device_id=device)
    else:
        dist.init_process_group("gloo")
    train(device, args.optimizer)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
