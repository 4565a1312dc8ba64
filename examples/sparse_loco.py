"""SparseLoCo on ranks behind a slow link: what it sends and reaches, beside what a dense average would cost.

    python examples/sparse_loco.py         # 4 ranks on this machine, with nothing between them

On Linux, as root, each rank gets a link of its own with 20 Mbit/s:

    python benchmarks/netlab.py -n 4 --rate 20mbit -- python examples/sparse_loco.py
"""

import os
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from sklearn.datasets import load_digits

import ptcollect as pc

STEPS, BATCH = 600, 24


def main() -> None:
    """Each rank trains on images of its own, and the ranks meet every 10 steps."""
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.set_num_threads(1)  # the ranks share this machine
    torch.manual_seed(0)  # the same model and split on all ranks
    model = torch.nn.Sequential(torch.nn.Linear(64, 512), torch.nn.ReLU(), torch.nn.Linear(512, 512), torch.nn.ReLU())
    model.append(torch.nn.Linear(512, 10))
    bunch = load_digits()
    images, labels = torch.tensor(bunch.data, dtype=torch.float32) / 16, torch.tensor(bunch.target)
    test, train = torch.randperm(len(labels)).split([357, 1440])
    mine = train[rank::ranks]

    def backward() -> None:
        chosen = mine[torch.randint(len(mine), (BATCH,))]
        optimizer.zero_grad()
        F.cross_entropy(model(images[chosen]), labels[chosen]).backward()

    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
    dense = pc.chain(pc.bucketize(), pc.ring_reduce())
    backward()
    pc.sync_grads(dense, model)  # the first call makes connections
    began = time.perf_counter()
    with pc.traffic() as sent:
        pc.sync_grads(dense, model)
    if rank == 0:
        print(f"a dense average: {sent.bytes:,} bytes and {time.perf_counter() - began:.2f} s a step", flush=True)

    torch.manual_seed(rank)  # other images on each rank
    pc.attach(pc.recipes.sparse_loco(every=10), model, optimizer)
    began = time.perf_counter()
    with pc.traffic() as sent:
        for step in range(1, STEPS + 1):
            backward()
            optimizer.step()
            if rank == 0 and step % 150 == 0:
                right = (model(images[test]).argmax(dim=1) == labels[test]).double().mean()
                cost = f"{sent.bytes / step:,.0f} bytes and {(time.perf_counter() - began) / step:.3f} s a step"
                print(f"step {step:4}: {right:.1%} of the test images, {cost}", flush=True)


if __name__ == "__main__":
    if "RANK" in os.environ:  # started by torchrun
        dist.init_process_group("gloo")
        main()
        dist.destroy_process_group()
    else:
        pc.spmd(main, ranks=4, timeout=None)()
