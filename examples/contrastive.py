"""Contrastive training with negatives from all ranks. The result does not depend on the number of ranks.

Usage:

    python contrastive.py                       # one process, without a process group
    torchrun --nproc-per-node 3 contrastive.py  # on GPUs, if there is one per process
"""

import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

import ptcollect as pc

BATCH_SIZE = 16  # of all ranks together
TEMPERATURE = 0.2


def make_pairs(count: int) -> Tensor:
    """Return two noisy views of each of `count` samples. Half of the features are only noise."""
    return F.pad(torch.randn(count, 1, 8), (0, 8)) + torch.randn(count, 2, 16) * torch.linspace(0.1, 1.0, 16)


def embed(model: nn.Module, pairs: Tensor) -> tuple[Tensor, ...]:
    """Return the queries and the keys of `pairs`, with unit length."""
    return F.normalize(model(pairs), dim=-1).unbind(1)


def train(model: nn.Module, pairs: Tensor, rank: int, world_size: int) -> None:
    """Match each query with its key, among the keys of all ranks."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    pipeline = pc.chain(pc.bucketize(), pc.average())
    for step, batch in enumerate(pairs.split(BATCH_SIZE), 1):
        rows = torch.arange(len(batch), device=batch.device).tensor_split(world_size)[rank]
        queries, keys = embed(model, batch[rows])
        # The ranks' shares differ in length. Backward returns each key's gradient to its rank.
        keys = pc.all_gather(keys, tiled=True)
        logits = queries @ keys.T / TEMPERATURE
        loss = F.cross_entropy(logits, rows, reduction="sum")

        optimizer.zero_grad()
        (loss * world_size / len(batch)).backward()  # so that the mean over the ranks is the mean over the batch
        pc.sync_grads(pipeline, model)
        optimizer.step()

        if step % 10 == 0:
            totals = pc.all_reduce("sum")({"loss": loss.item(), "correct": int((logits.argmax(1) == rows).sum())})
            if rank == 0:
                print(f"step {step}: loss {totals['loss'] / len(batch):.4f}, {totals['correct']} correct")


@torch.no_grad()
def evaluate(model: nn.Module, pairs: Tensor, rank: int, world_size: int) -> None:
    """Retrieve each query's key from the whole set. No sample is dropped or repeated."""
    embeddings = []
    for batch in pairs.split(BATCH_SIZE):
        share = batch.tensor_split(world_size)[rank]  # in the last batch, it can be empty
        embeddings.append(pc.all_gather(embed(model, share), tiled=True))
    queries, keys = map(torch.cat, zip(*embeddings, strict=True))
    correct = (queries @ keys.T).argmax(1).cpu() == torch.arange(len(keys))
    if rank == 0:
        print(f"evaluation: {int(correct.sum())} of {len(correct)} correct")


def main() -> None:
    """Join the process group if there is one, then train and evaluate."""
    device, rank, world_size = torch.device("cpu"), 0, 1
    if "RANK" in os.environ:  # started by torchrun
        if torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"]):
            device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
            torch.cuda.set_device(device)
            dist.init_process_group("nccl", device_id=device)
        else:
            dist.init_process_group("gloo")
        rank, world_size = dist.get_rank(), dist.get_world_size()

    torch.manual_seed(0)  # the same model and data on every rank
    model = nn.Linear(16, 8).to(device)
    train(model, make_pairs(40 * BATCH_SIZE).to(device), rank, world_size)
    evaluate(model, make_pairs(3 * BATCH_SIZE + 2).to(device), rank, world_size)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
